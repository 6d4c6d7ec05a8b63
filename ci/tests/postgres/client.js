// Lists tables and queries with parameters through `pg`. Takes a URL, and prints the rows.
const { Client } = require("pg");

async function main() {
  const client = new Client(process.argv[2]);
  await client.connect();
  for (const [text, values] of [
    ["SELECT table_name FROM information_schema.tables WHERE table_schema = $1 ORDER BY 1", ["public"]],
    ["SELECT * FROM types ORDER BY k", []],
    ["SELECT 1, count(*), coalesce(min(n), $1) FROM events WHERE zoned > $2 AND id = ANY ($3) AND ok = $4 LIMIT $5", [7, new Date("2024-03-01"), [3, 4, 6], true, 1]],
  ]) {
    console.log(JSON.stringify((await client.query({ text, values, rowMode: "array" })).rows));
  }
  await client.end();
}

main();
