<?php
// php bill.php INVOICE CUSTOMER AMOUNT

function bill(PDO $db, string $id, string $customer, int $amount): void
{
    $db->beginTransaction();
    try {
        $event = ['type' => 'invoice.created', 'invoice' => $id, 'amount' => $amount];
        $db->prepare('SELECT webhooks.webhook_publish_json(?, ?::jsonb, tenant => ?, idempotency_key => ?)')
            ->execute([$event['type'], json_encode($event, JSON_THROW_ON_ERROR), $customer, "created-$id"]);
        $db->prepare('INSERT INTO invoices (id, customer, amount) VALUES (?, ?, ?) ON CONFLICT DO NOTHING')
            ->execute([$id, $customer, $amount]);
        $db->commit();
    } catch (Throwable $error) {
        $db->rollBack();
        throw $error;
    }
}

$url = array_map('rawurldecode', parse_url(getenv('DATABASE_URL')));
$dsn = sprintf('pgsql:host=%s;port=%d;dbname=%s', $url['host'], $url['port'] ?? 5432, ltrim($url['path'], '/'));
bill(new PDO($dsn, $url['user'], $url['pass']), $argv[1], $argv[2], (int) $argv[3]);
