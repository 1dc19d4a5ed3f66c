"""What the pages share: layout, formats, forms, filters and lists."""
