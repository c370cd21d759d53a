"""Prints a chat completion with the official client: `python openai_client.py BASE_URL PARAMETERS_AS_JSON`."""

import json
import sys

from openai import OpenAI

with OpenAI(base_url=sys.argv[1], api_key="unused", max_retries=0) as client:  # a retry would hide a failure
    parameters = json.loads(sys.argv[2])
    messages = [{"role": "user", "content": "What is the capital of France?"}]
    completion = client.chat.completions.create(model="model", messages=messages, temperature=0, **parameters)
    if parameters.get("stream"):
        for chunk in completion:
            print(chunk.choices[0].delta.content or "", end="", flush=True)
    else:
        print(completion.model_dump_json())
