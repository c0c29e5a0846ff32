"""Writes Excel workbooks."""


def workbook(path, *sheets):
    """Write sheets with XlsxWriter, which shares no code with the reader. A tuple is a value and its format."""
    import xlsxwriter

    with xlsxwriter.Workbook(path) as excel_file:
        for rows in sheets:
            sheet = excel_file.add_worksheet()
            for row, cells in enumerate(rows):
                for column, cell in enumerate(cells):
                    value, *style = cell if isinstance(cell, tuple) else (cell,)
                    sheet.write(row, column, value, *(excel_file.add_format({"num_format": one}) for one in style))
    return path
