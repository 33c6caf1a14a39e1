//! Reads what a MySQL or MariaDB server's sessions are doing. `INNODB_TRX` is of no use here: it is a cache that is not
//! refreshed while anybody reads it more than ten times a second.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use async_trait::async_trait;

use super::own_session::OwnSession;
use super::state::Dialect;
use crate::context::Shared;
use crate::protocol::Backend;
use crate::protocol::session::monitor::{SessionList, number};
use crate::service::Service;
use crate::service::encrypted::Report;
use crate::service::valve::Doing;

/// Rows of an id, an address, a user, a command and its age in milliseconds.
const MARIADB_SESSIONS: &str = "SELECT ID, HOST, USER, COMMAND, FLOOR(TIME_MS) FROM information_schema.PROCESSLIST LIMIT 65536";

/// The same with two more commands. It leaves out the sessions whose transactions are not recorded.
const MYSQL_SESSIONS: &str = "\
SELECT p.ID, p.HOST, p.USER, CASE
  WHEN p.ID IN (SELECT PROCESSLIST_ID FROM performance_schema.session_connect_attrs
    WHERE ATTR_NAME = 'program_name' AND ATTR_VALUE IN ('mysqldump', 'mariadb-dump')) THEN 'Dump'
  WHEN e.STATE IS NOT NULL THEN 'Transaction' ELSE p.COMMAND END, COALESCE(e.TIMER_WAIT DIV 1000000000, p.TIME * 1000)
FROM information_schema.PROCESSLIST p
JOIN performance_schema.threads t ON t.PROCESSLIST_ID = p.ID AND t.INSTRUMENTED = 'YES'
LEFT JOIN performance_schema.events_transactions_current e ON e.THREAD_ID = t.THREAD_ID AND e.STATE = 'ACTIVE'
WHERE (SELECT ENABLED FROM performance_schema.setup_instruments WHERE NAME = 'transaction') = 'YES'
AND (SELECT COUNT(*) FROM performance_schema.setup_consumers WHERE ENABLED = 'YES'
  AND NAME IN ('global_instrumentation', 'thread_instrumentation', 'events_transactions_current')) = 3
LIMIT 65536";

/// What MariaDB's `SHOW ENGINE INNODB STATUS` tells.
#[derive(Debug, Default, PartialEq, Eq)]
struct InnoDb {
    /// The ages of the open transactions, by connection id.
    transactions: HashMap<u64, Duration>,
    /// Some session, which it does not name, has locked tables outside a transaction.
    has_table_locks: bool,
}

impl InnoDb {
    /// The text quotes users' statements, which can add to the result but hide nothing.
    fn read(status: &str) -> Option<Self> {
        let (_, list) = status.split_once("\nLIST OF TRANSACTIONS FOR EACH SESSION:")?;
        let mut found = Self::default();
        for entry in list.split("\n---TRANSACTION ") {
            found.has_table_locks |= entry.contains("not started\nmysql tables in use");
            let number_after = |label| {
                let (_, rest): (_, &str) = entry.split_once::<&str>(label)?;
                rest.split([' ', ',']).next()?.parse::<u64>().ok()
            };
            if let Some(id) = number_after("\nMariaDB thread id ") {
                let age = Duration::from_secs(number_after(", ACTIVE ").unwrap_or(0));
                found.transactions.insert(id, age);
            }
        }
        Some(found)
    }
}

pub(in crate::protocol::session) async fn open(
    owner: (&Shared, &Service),
    server: Backend,
    user: &str,
) -> io::Result<Box<dyn SessionList>> {
    Ok(Box::new(OwnSession::open(owner, server, user).await?))
}

fn report(row: &[Vec<u8>], innodb: Option<&InnoDb>) -> Option<Report> {
    let [id, address, user, command, age] = row else { return None };
    let transaction = innodb.and_then(|it| it.transactions.get(&number(id)?)).copied();
    let doing = match &command[..] {
        b"Binlog Dump" | b"Binlog Dump GTID" => Doing::Replication,
        b"Dump" => Doing::Dump,
        _ if innodb.is_some_and(|it| it.has_table_locks) => Doing::Dump,
        _ if transaction.is_some() || command == b"Transaction" => Doing::Transaction,
        b"Sleep" if innodb.is_some() => Doing::NothingVisible,
        b"Sleep" => Doing::Nothing,
        _ => Doing::Statement,
    };
    let age = Duration::from_millis(number(age).unwrap_or(0)).max(transaction.unwrap_or_default());
    let source_port = number(address.rsplit(|byte| *byte == b':').next()?)?;
    Some(Report { source_port, user: user.clone(), doing, age })
}

#[async_trait]
impl SessionList for OwnSession {
    async fn read(&mut self) -> io::Result<Vec<Report>> {
        if self.dialect == Dialect::Mysql {
            let rows = self.query(MYSQL_SESSIONS).await?;
            return Ok(rows.iter().filter_map(|row| report(row, None)).collect());
        }
        // In this order: a held session that sleeps begins no transaction afterwards.
        let rows = self.query(MARIADB_SESSIONS).await?;
        let status = self.query("SHOW ENGINE INNODB STATUS").await?.concat().concat();
        let innodb = InnoDb::read(&String::from_utf8_lossy(&status))
            .ok_or_else(|| io::Error::other("InnoDB does not list its transactions"))?;
        Ok(rows.iter().filter_map(|row| report(row, Some(&innodb))).collect())
    }

    async fn log_out(&mut self) -> io::Result<()> {
        self.quit().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_current_transactions_are_read_from_the_status() {
        let deadlock = "TRANSACTION 7, ACTIVE 1 sec\nMariaDB thread id 2, OS";
        assert_eq!(InnoDb::read(deadlock), None);
        let status = format!(
            "{deadlock}\nLIST OF TRANSACTIONS FOR EACH SESSION:\n\
            ---TRANSACTION (0x7f), ACTIVE 3 sec\nmysql tables in use 1\nMariaDB thread id 4, OS\n\
            ---TRANSACTION (0x80), not started\n"
        );
        let transactions = HashMap::from([(4, Duration::from_secs(3))]);
        assert_eq!(InnoDb::read(&status), Some(InnoDb { transactions, has_table_locks: false }));
        let locked = InnoDb::read(&(status + "mysql tables in use 1, locked 1"));
        assert!(locked.expect("a list").has_table_locks);
    }
}
