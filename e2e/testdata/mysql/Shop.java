import java.sql.*;

// What a GUI does with the JDBC driver. The argument has the options of its URL.
public class Shop {
    public static void main(String[] args) throws Exception {
        String url = "jdbc:mariadb://127.0.0.1:" + System.getenv("MYSQL_TCP_PORT") + "/shop?" + args[0];
        try (Connection c = DriverManager.getConnection(url, "owner", System.getenv("MYSQL_PWD"));
                Statement s = c.createStatement()) {
            s.execute("DROP TABLE IF EXISTS jdbc");
            s.execute("CREATE TABLE jdbc (id INT PRIMARY KEY, note BLOB)");
            PreparedStatement insert = c.prepareStatement("INSERT INTO jdbc VALUES (?, ?)");
            for (int i = 0; i < 300; i++) {
                insert.setInt(1, i);
                insert.setBinaryStream(2, new java.io.ByteArrayInputStream(new byte[i]));
                insert.addBatch();
            }
            System.out.println("batch " + insert.executeBatch().length);
            ResultSet sum = s.executeQuery("SELECT SUM(LENGTH(note)) FROM jdbc");
            sum.next();
            System.out.println("bytes " + sum.getLong(1));
            ResultSet columns = c.getMetaData().getColumns("shop", null, "jdbc", "note");
            columns.next();
            System.out.println("column " + columns.getString("TYPE_NAME"));
            new java.util.Timer(true).schedule(new java.util.TimerTask() {
                public void run() {
                    try {
                        s.cancel();
                    } catch (SQLException e) {
                        e.printStackTrace();
                    }
                }
            }, 1000, 1000);
            try {
                s.execute("SELECT 1 FROM jdbc WHERE SLEEP(1000)");
            } catch (SQLException e) {
                System.out.println("cancel " + e.getErrorCode());
            }
        }
    }
}
