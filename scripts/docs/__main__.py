"""`make pages`: write the generated pages."""

from scripts.docs import metrics, reference

for file, text in (reference.pages() | metrics.pages()).items():
    file.write_text(text)
