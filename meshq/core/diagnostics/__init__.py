"""Diagnostic tools: the message journal, `meshq tap`, credential redaction and `meshq check` findings."""
