import java.io.StringReader;
import java.sql.*;
import org.postgresql.PGConnection;

// Uses the JDBC driver as an application does. It runs under `iapmesh connect`, and prints what it has found.
public class Orders {
    public static void main(String[] args) throws Exception {
        String url = "jdbc:postgresql://" + System.getenv("PGHOST") + ":" + System.getenv("PGPORT") + "/postgres";
        try (Connection c = DriverManager.getConnection(url, "owner", System.getenv("PGPASSWORD"))) {
            Statement s = c.createStatement();
            s.execute("CREATE TABLE jdbc (n int PRIMARY KEY); LISTEN news");
            PreparedStatement insert = c.prepareStatement("INSERT INTO jdbc VALUES (?)");
            for (int n = 0; n < 300; n++) {
                insert.setInt(1, n);
                insert.addBatch();
            }
            System.out.println("batch " + insert.executeBatch().length);
            try {
                insert.setInt(1, 7);
                insert.execute();
            } catch (SQLException e) {
                System.out.println("again " + e.getSQLState());
            }
            PGConnection pg = c.unwrap(PGConnection.class);
            System.out.println("copy " + pg.getCopyAPI().copyIn("COPY jdbc FROM STDIN", new StringReader("300\n301\n")));
            s.execute("NOTIFY news, 'hello'");
            System.out.println("news " + pg.getNotifications(60000)[0].getParameter());
            try {
                s.setQueryTimeout(1);
                s.execute("SELECT pg_sleep(1000)");
            } catch (SQLException e) {
                System.out.println("cancel " + e.getSQLState());
            }

            c.setAutoCommit(false);
            s = c.createStatement();
            s.setFetchSize(100);
            int rows = 0;
            for (ResultSet r = s.executeQuery("SELECT n FROM jdbc"); r.next(); ) {
                rows++;
            }
            System.out.println("cursor " + rows);
            var objects = pg.getLargeObjectAPI();
            var object = objects.open(objects.createLO());
            object.write(new byte[1000]);
            System.out.println("object " + object.size());
        }
    }
}
