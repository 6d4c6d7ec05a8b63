"""What Superset and pandas do through SQLAlchemy. Takes a port, and prints what it finds as JSON."""

import json
import sys

import pandas as pd
import sqlalchemy as sa

engine = sa.create_engine(f"datafusion://127.0.0.1:{sys.argv[1]}?insecure=true")
inspector = sa.inspect(engine)
events = sa.table("events", sa.column("s", sa.Text), sa.column("a", sa.Integer), schema="public")
count = sa.func.count().label("n")
chart = sa.select(events.c.s, count).where(events.c.a < 10).group_by(events.c.s).order_by(count.desc(), events.c.s).limit(2)
with engine.connect() as connection:
    found = {
        "schemas": inspector.get_schema_names(),
        "tables": inspector.get_table_names("public"),
        "types": {column["name"]: type(column["type"]).__name__ for column in inspector.get_columns("odd", "public")},
        "chart": [list(row) for row in connection.execute(chart)],
        "frame": pd.DataFrame(connection.execute(sa.text("SELECT large, half FROM odd")).mappings().all()).to_dict("list"),
    }
print(json.dumps(found))
