"""`make pages`: write the generated pages and JSON Schemas."""

from scripts.docs import metrics, reference, schemas

for file, text in (reference.pages() | metrics.pages() | schemas.pages()).items():
    file.write_text(text)
