// A program with mysql2, under iapmesh connect.
import mysql from "mysql2/promise";

const { MYSQL_HOST: host, MYSQL_TCP_PORT: port, MYSQL_PWD: password } = process.env;
const pool = mysql.createPool({ host, port, password, user: "reader", database: "shop", multipleStatements: true });
const [results] = await pool.query("SELECT 1 AS n; SELECT 'grün' AS n");
console.log(results.map((rows) => rows[0].n).join(" "));
const [[row]] = await pool.execute("SELECT ? + 1 AS n", [41]);
console.log(row.n);
const one = await pool.getConnection();
await one.changeUser({ user: "owner" }).catch((e) => console.log(e.errno));
await pool.end();
