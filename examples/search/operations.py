"""The operations that the services implement and call."""

from pydantic import BaseModel

from meshq import Operation


class Document(BaseModel):
    name: str
    text: str


class Query(BaseModel):
    tenant: str
    text: str


class Match(BaseModel):
    document: str
    passage: str
    score: float


EMBED = Operation("embed", "POST /embed", body=str, returns=list[float])
ADD_DOCUMENT = Operation("index", "POST /documents", body=Document)
SEARCH = Operation("index", "POST /search", body=Query, returns=list[Match])
