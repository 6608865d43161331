"""The API of streams: publishing and reading, consumer groups, views, windows and summaries."""
