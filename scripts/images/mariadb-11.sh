# mariadb-auth with MariaDB 11.8, which offers TLS by default.
use_suite trixie
files=$recipes/mariadb-auth
# shellcheck source=scripts/images/mariadb-auth.sh
. "$recipes/mariadb-auth.sh"
