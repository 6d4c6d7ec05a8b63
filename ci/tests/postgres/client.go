// Lists tables and queries with parameters through pgx, in each of its modes. Takes a URL, and prints the rows.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
)

func main() {
	ctx := context.Background()
	connection, err := pgx.Connect(ctx, os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close(ctx)
	show := func(sql string, arguments ...any) {
		rows, _ := connection.Query(ctx, sql, arguments...)
		for rows.Next() {
			fmt.Println(rows.Values())
		}
		if rows.Err() != nil {
			log.Fatal(sql, rows.Err())
		}
	}
	for _, mode := range []pgx.QueryExecMode{pgx.QueryExecModeCacheStatement, pgx.QueryExecModeExec, pgx.QueryExecModeSimpleProtocol} {
		show("SELECT table_name FROM information_schema.tables WHERE table_schema = $1 ORDER BY 1", mode, "public")
		show("SELECT * FROM types ORDER BY k", mode)
		show("SELECT * FROM events WHERE zoned > $1 AND id = ANY ($2) AND ratio < $3 AND ok = $4 ORDER BY id",
			mode, time.Date(2024, 3, 1, 0, 0, 0, 0, time.UTC), []int64{3, 4, 6}, 2.5, true)
	}
}
