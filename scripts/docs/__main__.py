"""`make docs`: write the generated pages and JSON Schemas."""

from scripts.docs import metrics, reference, schemas

for file, text in (reference.render_pages() | metrics.render_pages() | schemas.render_pages()).items():
    file.write_text(text)
