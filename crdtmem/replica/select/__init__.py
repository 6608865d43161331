"""``select``: finds items in all spaces below a prefix, by filter, in order and page by page.

* ``selection``: the query, the scan that fills a page, and the order by space and key.
* ``newest`` and ``vectors``: the orders by latest write, and by nearness to a vector.
* ``meanings`` and ``passages``: the order by nearness of an item's words to a question.
* ``cache``: keeps the data of these orders up to date between queries.
* ``filter``: compiles ``where``.
* ``cursor``: encodes the position at which the next page begins.
"""
