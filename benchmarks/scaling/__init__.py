"""meshq's scaling rule beside those of others, on kinds of load that are made here."""
