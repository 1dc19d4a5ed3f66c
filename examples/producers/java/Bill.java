// java -cp /usr/share/java/postgresql.jar Bill.java CUSTOMER AMOUNT
// DATABASE_URL is a JDBC URL, as `fencepost database-url --jdbc` prints it.
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;

public class Bill {
  static void bill(Connection db, String customer, int amount) throws SQLException {
    db.setAutoCommit(false);
    try (var insert = db.prepareStatement(
            "INSERT INTO invoices (customer, amount) VALUES (?, ?) RETURNING id");
        var publish = db.prepareStatement(
            "SELECT webhook_publish_json(?, ?::jsonb, tenant => ?, idempotency_key => ?)");
        var charge = db.prepareStatement("UPDATE customers SET credit = credit - ? WHERE id = ?")) {
      insert.setString(1, customer);
      insert.setInt(2, amount);
      var row = insert.executeQuery();
      row.next();
      int id = row.getInt("id");

      // Use your JSON library for a payload that has text in it.
      var event = """
          {"type": "invoice.created", "invoice": %s, "amount": %s}""".formatted(id, amount);
      publish.setString(1, "invoice.created");
      publish.setString(2, event);
      publish.setString(3, customer);
      publish.setString(4, "invoice-" + id);
      publish.execute();

      charge.setInt(1, amount);
      charge.setString(2, customer);
      charge.executeUpdate();
      db.commit();
    } catch (SQLException | RuntimeException error) {
      db.rollback();
      throw error;
    }
  }

  public static void main(String[] args) throws SQLException {
    try (var db = DriverManager.getConnection(System.getenv("DATABASE_URL"))) {
      bill(db, args[0], Integer.parseInt(args[1]));
    }
  }
}
