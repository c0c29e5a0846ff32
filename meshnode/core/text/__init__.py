"""What people write, read as they meant it, and shown so that it does no harm.

files        text as people save it: any encoding, any line ends
code_pages   which code page a text was saved in
toml_files   TOML, with what is likely wrong in it
typed        what is typed in a terminal or a form, as a value
json_text    users' values as JSON
visible      text in a terminal: nothing in it that a terminal obeys
redaction    without secrets
"""
