"""`meshq dev`: runs several apps and their sidecars on one machine."""
