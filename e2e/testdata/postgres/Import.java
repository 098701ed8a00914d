import java.sql.*;

// Inserts rows in one batch, as the import of a GUI does, and prints the milliseconds that this took.
public class Import {
    public static void main(String[] args) throws Exception {
        String url = "jdbc:postgresql://127.0.0.1:" + System.getenv("PGPORT") + "/postgres?sslmode=disable";
        try (Connection c = DriverManager.getConnection(url, "owner", System.getenv("PGPASSWORD"))) {
            c.setAutoCommit(false);
            PreparedStatement insert = c.prepareStatement("INSERT INTO imported VALUES (?, ?)");
            for (int n = 0; n < Integer.parseInt(args[0]); n++) {
                insert.setInt(1, n);
                insert.setString(2, "customer " + n + " of the imported file");
                insert.addBatch();
            }
            long began = System.nanoTime();
            insert.executeBatch();
            c.commit();
            System.out.println((System.nanoTime() - began) / 1000000);
        }
    }
}
