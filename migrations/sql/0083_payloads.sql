-- Outside its row, a payload takes two more rows and two index entries. Two rows of this size fit a page.
ALTER TABLE webhook_payloads SET (toast_tuple_target = 4064);
