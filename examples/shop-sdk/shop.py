"""The request and response models that the shop's apps share. The plain apps use the same JSON."""

from pydantic import BaseModel, Field


class Purchase(BaseModel):
    customer: str = Field(min_length=1)
    item: str = Field(min_length=1)
    quantity: int = Field(ge=1, le=100)


class NewOrder(Purchase):
    unit_cents: int = Field(ge=1, le=1_000_000)
    charge: str = Field(min_length=1)


class Order(Purchase):
    id: str
    state: str = "placed"
    total_cents: int
    charge: str


class Charge(BaseModel):
    id: str
    reference: str
    amount_cents: int
    state: str


class Sale(BaseModel):
    order: Order
    charge: Charge
