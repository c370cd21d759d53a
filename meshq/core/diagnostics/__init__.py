"""The message journal, the tap, redaction, and the findings of `meshq check`."""
