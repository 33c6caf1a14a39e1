//! The help of Compose's commands.

use flocker_api::ErrorCode::{Busy, Fenced, FileMissing, NoAgent, NotFound, TimedOut};

use super::page;

pub(crate) const PS: &str = "\
Lists the services of a Compose project by their names in the cluster, with the image, health, age, \
restarts and ports of each container. With -q, prints only the \
names, one per line. 'flocker service ls' lists the services of all projects.";

pub(crate) const PROJECT_LOGS: &str = "\
Prints the logs of a Compose project's services, prefixing each line with the service name. Each \
log comes from the node that runs the service; use 'flocker service logs --node' to read another \
node's log.";

pub(crate) const DOWN: &str = "\
Stops and removes the services and routes of a Compose project. Its volumes and secrets are kept, \
and the next 'flocker deploy' of the project reuses them.

With --volumes, the volumes are moved to the trash, where 'flocker volume undelete' can restore \
them for a week. The data of bind mounts and external volumes is kept. A volume that shares a group \
with those is removed from it, and kept in a branch.";

pub(crate) fn ps() -> String {
    page(
        &[
            ("List the project in this directory:", "flocker ps"),
            ("List another project:", "flocker ps -p shop"),
        ],
        &[NoAgent, NotFound, FileMissing],
    )
}

pub(crate) fn project_logs() -> String {
    page(
        &[
            ("Show the logs of the project in this directory:", "flocker logs"),
            ("Follow one service:", "flocker logs -f web"),
        ],
        &[NoAgent, NotFound, FileMissing],
    )
}

pub(crate) fn down() -> String {
    page(
        &[
            ("Remove the services and keep the data:", "flocker down"),
            ("Also remove the data, without prompting:", "flocker down -p shop --volumes --yes"),
            ("Remove everything of a preview:", "flocker down -p shop-pr-7 --purge --yes"),
        ],
        &[NoAgent, NotFound, TimedOut, FileMissing, Busy],
    )
}

pub(crate) const RUN: &str = "\
Runs a command in a new container with the service's deployed image, variables, secrets, networks \
and volumes, and exits with its exit code. The container gets no traffic. It is stopped if this \
command is interrupted, and its volume does not move while it runs.

A service that is not deployed, such as one in an inactive profile, is taken from the Compose \
file. Dependencies that are missing or stopped are started first. 'flocker compose run' always \
takes the service from the file.";

pub(crate) const CP: &str = "\
Copies a file or directory as 'docker compose cp' does. A source that ends in '/.' stands for the \
directory's contents. Paths in the container start at its root. A copy into a volume is sent to \
its replicas before the command ends. Of a stopped service, only the mounts can be written.";

pub(crate) const SYNC: &str = "\
A writable relative path such as ./export is stored in a volume. This sends the files that are new \
or changed here, and fetches those that the services have written. No service restarts.

A file is replaced only by a newer one, and only if it has not changed itself. Otherwise both \
versions stay, and the command fails after the other files. A file that a service has removed is \
not sent again. Nothing is deleted in a volume, and databases are skipped.";

pub(crate) fn sync() -> String {
    page(
        &[
            ("Send new documents and fetch an export:", "flocker sync ./consume ./export"),
            ("See what differs in all paths:", "flocker sync --dry-run"),
        ],
        &[NoAgent, NotFound, FileMissing],
    )
}

pub(crate) fn project_ls() -> String {
    page(&[("List all projects:", "flocker ls")], &[NoAgent])
}

/// For a command that takes any number of a project's services.
pub(crate) fn of_services(command: &str) -> String {
    page(
        &[
            ("For the project in this directory:", format!("flocker {command}").as_str()),
            ("For one service of a project:", format!("flocker {command} -p shop app").as_str()),
        ],
        &[NoAgent, NotFound, TimedOut, FileMissing],
    )
}

pub(crate) fn compose() -> &'static str {
    "Examples:
  Deploy and start the project in this directory:
    flocker compose up -d
  List the commands:
    flocker compose --help

Exit codes:
  0    done
  1    any failure
  130  interrupted"
}

pub(crate) fn exec() -> String {
    page(
        &[
            ("Open a shell:", "flocker exec web sh"),
            ("Load a dump:", "flocker exec -T -u postgres db psql <dump.sql"),
        ],
        &[NoAgent, NotFound, Fenced],
    )
}

pub(crate) fn run() -> String {
    page(
        &[
            ("Run a task:", "flocker run --rm web ./manage.py migrate"),
            ("Open a shell, also if the service crashes:", "flocker run --entrypoint sh web"),
        ],
        &[NoAgent, NotFound, Fenced, Busy],
    )
}

pub(crate) fn cp() -> String {
    page(
        &[
            ("Fetch a file:", "flocker cp db:/tmp/dump.sql ."),
            ("Send a directory's contents:", "flocker cp ./uploads/. web:/srv/uploads"),
        ],
        &[NoAgent, NotFound, Fenced, FileMissing, Busy],
    )
}

pub(crate) const ISOLATION: &str = "\
Shows or lifts the restrictions of a copy that 'backup restore --as', 'backup restore --drill' or \
'deploy --clone-from' has made. Its schedules are off, and its services reach only one another. A \
service with access to its node, such as the host network or Docker's socket, cannot start.

After '--lift schedules', jobs run from their next time on. After '--lift network', the containers \
restart, and can use the original's secrets on real systems. Neither can be undone.";

pub(crate) fn isolation() -> String {
    page(
        &[
            ("List the isolated copies:", "flocker isolation --all"),
            ("Turn a copy's schedules on:", "flocker isolation -p drill --lift schedules"),
        ],
        &[NoAgent, NotFound, FileMissing],
    )
}
