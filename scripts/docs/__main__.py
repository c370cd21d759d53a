"""`make docs`: update the generated reference pages and JSON Schemas."""

from scripts.docs.pages import render_files

for file, text in render_files().items():
    file.write_text(text)
