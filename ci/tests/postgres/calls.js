// Runs statements through postgres.js. Takes a URL, reads one call a line as JSON, and prints each result as a line of JSON.
const readline = require("readline");

async function main() {
  const { default: postgres } = await import("postgres");
  const sql = postgres(process.argv[2], { max: 1, onnotice: () => {} });
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [text, values] = JSON.parse(line);
    try {
      console.log(JSON.stringify({ result: [...(await sql.unsafe(text, values, { prepare: true, simple: false }))] }));
    } catch (error) {
      console.log(JSON.stringify({ error: `${error.code} ${error.message}` }));
    }
  }
  await sql.end();
}

main();
