<?php
// Reads the settings from the environment on each request. The entry point replaces the placeholder with a random key.

function setting(string $name, string $default): string {
    $file = getenv("WORDPRESS_{$name}_FILE");
    $value = $file ? rtrim(file_get_contents($file), "\r\n") : getenv("WORDPRESS_$name");
    return $value === false ? $default : $value;
}

define('DB_HOST', setting('DB_HOST', 'mysql'));
define('DB_NAME', setting('DB_NAME', 'wordpress'));
define('DB_USER', setting('DB_USER', ''));
define('DB_PASSWORD', setting('DB_PASSWORD', ''));
define('DB_CHARSET', setting('DB_CHARSET', 'utf8mb4'));
define('DB_COLLATE', setting('DB_COLLATE', ''));
define('WP_DEBUG', (bool) setting('DEBUG', ''));
$table_prefix = setting('TABLE_PREFIX', 'wp_');

foreach (['AUTH', 'SECURE_AUTH', 'LOGGED_IN', 'NONCE'] as $use) {
    foreach (["{$use}_KEY", "{$use}_SALT"] as $name) {
        define($name, setting($name, hash_hmac('sha256', $name, '@RANDOM@')));
    }
}

// Unlike the official image: a test must not ask wordpress.org for updates.
define('WP_HTTP_BLOCK_EXTERNAL', true);

eval(setting('CONFIG_EXTRA', ''));

defined('ABSPATH') || define('ABSPATH', __DIR__ . '/');
require_once ABSPATH . 'wp-settings.php';
