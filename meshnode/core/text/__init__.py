"""Parses user-written text and formats text for safe display.

text_files         reads text files in UTF-8, or as their byte order mark says
toml_files         reads TOML, with hints for common mistakes
parse_values       parses values from the command line and forms
cell_values        parses a list or dict in a table cell
json_text          encodes user values as JSON
csv_text           writes CSV whose text no spreadsheet runs as a formula
media              names encoded pictures, sounds and files
interval_text      formats confidence intervals
money              formats dollar amounts
terminal_escaping  escapes control characters
redaction          removes secrets
"""
