<?php
// php bill.php CUSTOMER AMOUNT

function bill(PDO $db, string $customer, int $amount): void
{
    $db->beginTransaction();
    try {
        $insert = $db->prepare('INSERT INTO invoices (customer, amount) VALUES (?, ?) RETURNING id');
        $insert->execute([$customer, $amount]);
        $id = $insert->fetchColumn();
        $event = ['type' => 'invoice.created', 'invoice' => $id, 'amount' => $amount];
        $db->prepare('SELECT webhook_publish_json(?, ?::jsonb, tenant => ?, idempotency_key => ?)')
            ->execute([$event['type'], json_encode($event, JSON_THROW_ON_ERROR), $customer, "invoice-$id"]);
        $db->prepare('UPDATE customers SET credit = credit - ? WHERE id = ?')->execute([$amount, $customer]);
        $db->commit();
    } catch (Throwable $error) {
        $db->rollBack();
        throw $error;
    }
}

$url = array_map('rawurldecode', parse_url(getenv('DATABASE_URL')));
$dsn = sprintf('pgsql:host=%s;port=%d;dbname=%s', $url['host'], $url['port'] ?? 5432, ltrim($url['path'], '/'));
bill(new PDO($dsn, $url['user'], $url['pass']), $argv[1], (int) $argv[2]);
