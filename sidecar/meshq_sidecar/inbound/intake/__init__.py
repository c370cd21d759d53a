"""Turns a delivery from the broker into a `Message`, and checks who has sent it."""
