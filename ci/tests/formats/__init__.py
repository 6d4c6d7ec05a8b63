"""Iceberg and Delta tables for the tests: Spark's, hand-written ones, live writers, catalogs, and the clients that read them."""
