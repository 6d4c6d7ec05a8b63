"""Generates tables and statements from seeds, and checks the server's rows against DuckDB's or PostgreSQL's, and against its own. See docs/testing.md.

seed --tables.py, statements.py (grammar.py)--> a case --checks.py, on engines.py--> a verdict --shrink.py--> a small case
"""
