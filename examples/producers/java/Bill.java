// java -cp /usr/share/java/postgresql.jar Bill.java INVOICE CUSTOMER AMOUNT
// It needs Java 25. DATABASE_URL is a JDBC URL, as `fencepost database-url --jdbc` prints it.
import module java.sql;

void bill(Connection db, String id, String customer, int amount) throws SQLException {
  db.setAutoCommit(false);
  try (var publish = db.prepareStatement("""
          SELECT webhooks.webhook_publish_json('invoice.created',
            jsonb_build_object('type', 'invoice.created', 'invoice', ?, 'amount', ?),
            tenant => ?, idempotency_key => ?)""");
      var insert = db.prepareStatement(
          "INSERT INTO invoices (id, customer, amount) VALUES (?, ?, ?) ON CONFLICT DO NOTHING")) {
    publish.setString(1, id);
    publish.setInt(2, amount);
    publish.setString(3, customer);
    publish.setString(4, "created-" + id);
    publish.execute();

    insert.setString(1, id);
    insert.setString(2, customer);
    insert.setInt(3, amount);
    insert.executeUpdate();
    db.commit();
  } catch (SQLException | RuntimeException error) {
    db.rollback();
    throw error;
  }
}

void main(String[] args) throws SQLException {
  try (var db = DriverManager.getConnection(System.getenv("DATABASE_URL"))) {
    bill(db, args[0], args[1], Integer.parseInt(args[2]));
  }
}
