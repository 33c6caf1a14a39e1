"""Each command, API route and document of the page: how the check calls it, or why it does not."""

import json
import re
from collections.abc import Iterable

from shared.commands import ROOT

# Commands run in the directory of the project `shop`, which has the service `web` and the volume `data`.
# The services of the project `broken` fail. `{}` stands for each of them.


def lines(text: str) -> list[str]:
    return [line.strip() for line in re.split(r"[;\n]", text) if line.strip()]


# These change nothing. Every reader runs them, with and without --json, and root's must succeed.
READING = lines("""
status; status --all; status --check; status --summary; status -o wide; ls --all; events; audit; version
stats --no-stream; jobs -p broken; history; history -p broken; isolation; secret ls; sync --dry-run
deploy --check; deploy --plan --adopt -f ../old/compose.yaml; deploy --plan -p preview --clone-from shop
rollback web --list; rollback web --dry-run; rollback --all --dry-run; rollback --all --point before --data --dry-run
backup status; backup ls; backup restore -p shop --replace --plan; backup restore -p shop --as drill --plan; backup restore --all --plan
snapshot ls data; snapshot diff data before; snapshot browse data before; snapshot rollback data before --dry-run
volume ls; volume ls --trash; volume show data; volume set data --keep-all 1h --dry-run; volume branch ls
service ls; service show web; service stats; route ls; https status; dns ls; address ls; maintenance ls; network ls
node ls; node show host-1; rebalance --dry-run; notify ls; token ls; api status; api-token ls; conflict ls; quarantine ls; pending ls
""")

# Every reader runs these once, and they may fail.
ASKING = lines("""
service show -p broken {}
compose ls; compose images; compose port web 80; compose stats --no-stream; compose version
node rm host-1 --dry-run; node drain host-1 --dry-run; move web --to host-1 --dry-run; recover --dry-run
rollback -p broken --all --dry-run; volume rm data --dry-run; snapshot rm data before --dry-run
""")

# These give an owner the values, and nobody else.
SHOWING = lines("""
deploy --plan --adopt --show-values -f ../old/compose.yaml; service show web --show-values; rollback web --list --show-values
volume show data --show-values; logs -p broken; service logs -p broken command-exits; compose -f ../broken/compose.yaml logs
ps --all; compose ps --no-trunc; top web; compose top web; exec -T web env; service exec -T web env; compose exec -T web env
run --rm -T --no-deps --entrypoint env built; compose run --rm -T --no-deps --entrypoint env built
cp web:/given/inline -; compose cp web:/given/inline -
""")

# These read their user's own files or machine, so only root runs them.
LOCAL = ["compose config", "doctor"]

# The readers who may not change anything try these. Then root runs them, in this order, while the hooks fail.
CHANGING = lines("""
snapshot create data; snapshot create --all --name failing; backup create; backup create data; backup verify; backup prune
backup set data --every 1h; snapshot name data before named; snapshot restore data before kept --to ../kept; volume scrub data
volume resize data none; volume export data --tar ../data.tar; volume clone data cloned; volume create spare
volume import /spare --from ../old; volume diff data absent; volume branch show data absent; volume branch drop data absent --yes
volume promote data --yes; volume rm /spare --yes; volume undelete /spare; secret set spare --empty; secret rm spare
route add http://other.test web; route rm http://other.test; maintenance on; maintenance off; notify test
node label host-1 rack=a; node cordon host-1; node undrain host-1; move web --to host-1; service replace web --empty --yes
pull -f ../pull/compose.yaml; compose -f ../pull/compose.yaml pull; compose build
--timeout 4s service restart -p broken user; --timeout 4s restart -p broken user
--timeout 4s compose -f ../broken/compose.yaml restart user
service stop -p broken user; --timeout 4s service start -p broken user
--timeout 4s service scale -p broken user 2; service rm -p broken user --yes
stop -p broken runtime; --timeout 4s start -p broken runtime
compose -f ../broken/compose.yaml stop runtime
--timeout 4s compose -f ../broken/compose.yaml start runtime
compose -f ../broken/compose.yaml wait command-job
compose -f ../broken/compose.yaml kill runtime; compose -f ../broken/compose.yaml rm --force runtime
compose create; compose scale built=1; compose up --detach; rollback web --yes; rollback --all --point before --data --yes
backup restore -p shop --replace; compose -f ../broken/compose.yaml down; down --volumes --yes; backup rm data --yes; backup disable
""")

# The check runs these to set the cluster up, and searches their output too.
PREPARING = lines("api enable; api-token create; notify add; backup enable; ui")

EXCUSED_COMMANDS = {
    "it works on this machine's own files or agent, and reads no project": """
        up; demo; completion; config show; context add; context ls; context use; context rm; identity csr; repair map; repair pool""",
    "it needs SSH": "node add; upgrade",
    "it changes a setting of the cluster, and answers with the list that a command in READING prints": """
        https enable; https disable; dns add; dns rm; address add; address rm; network range; network trust; network untrust
        notify rm; token create; token revoke; api disable; api-token grant; api-token ungrant; api-token revoke""",
    "it needs a record that only a partition leaves": "conflict settle; conflict rename; quarantine admit; quarantine drop; pending drop",
    "it shows a volume's files on the node": "snapshot mount; snapshot unmount",
}

# The API has the cluster's names. Only an owner's request may change something, and then it is aimed at a failing service.
WEB = {"service": "web"}
DATA = {"volume": "data"}
TO_NODE = WEB | {"to": {"node": "host-1"}}
# Replaces `web`, so that a plan has each of its old values.
DRAFT = {"name": "web", "command": [], "environment": {}, "stop_grace_ms": 100, "engine": {"container": {"image": "busybox:debian"}}}
DEPLOYMENT = {"services": [DRAFT], "volumes": [], "routes": []}
PARAMETERS = {"/v1/projects/{name}/history": ["shop", "broken"], "/v1/usage/services/{name}": ["web"]}
# Every GET route is called without being listed here. Root's requests must succeed.
READING_BODIES: dict[str, list[object]] = {
    "/v1/access": ["show"],
    "/v1/dns": ["list"],
    "/v1/https": ["status"],
    "/v1/maintenance": ["list"],
    "/v1/map": ["conflicts", "quarantine", "pending"],
    "/v1/notifications": ["list"],
    "/v1/placement": [{"rebalance": {"dry_run": True}}],
    "/v1/projects": [{"plan": True, "project": {"name": "shop", "explicit_name": True, "deployment": DEPLOYMENT}}],
    "/v1/revisions": ["web", "user"],
    "/v1/secrets": ["list"],
    "/v1/services": [{"show": WEB}, {"show": {"service": "user"}}, {"stats": {"services": []}}],
    "/v1/volumes": [{"show": DATA}, {"snapshots": DATA | {"most": 100}}, {"branches": {}}],
    "/v1/volumes/edits": [{"name-snapshot": DATA | {"name": "first", "snapshot": "before"}}],
}
# These may fail, but not for their form.
ASKING_BODIES: dict[str, list[object]] = {
    "/v1/plan": [{"deployment": DEPLOYMENT | {"services": [DRAFT | {"name": "user"}]}}],
    "/v1/deploy": [{"deployment": DEPLOYMENT | {"services": [DRAFT | {"volume": "absent"}]}}],
    "/v1/forecasts": [TO_NODE],
    "/v1/moves": [TO_NODE],
    "/v1/moves/forced": [TO_NODE],
    "/v1/promotions": [DATA],
    "/v1/promotions/empty": [DATA],
    "/v1/replacements": [WEB | {"empty": True}],
    "/v1/rollbacks": [WEB | {"to": 99}],
    "/v1/routes": [{"remove": {"route": "http://absent.test"}}],
    "/v1/nodes/label": [{"node": "host-1", "labels": {}}],
    "/v1/projects/down": [{"project": "absent"}],
    "/v1/bundles": [{"find": "0" * 64}],
    "/v1/files": [DATA | {"snapshot": "before", "path": "kept"}],
}
SHOWS_VALUES = ["/v1/projects", "/v1/plan", "/v1/services", "/v1/revisions", "/v1/volumes"]

EXCUSED_ROUTES = {
    "it is a stream in the command's own protocol, which the commands use": "POST /v1/attach; POST /v1/sessions; POST /v1/transfers",
    "`service rm --json` prints its answer": "DELETE /v1/services/{name}",
    "it writes a volume's files on the node": "POST /v1/exports",
    "it changes a setting of the cluster, and reads no project": """
        POST /v1/addresses; POST /v1/https/account; POST /v1/network; POST /v1/network/trust; POST /v1/nodes/remove
        POST /v1/tokens; POST /v1/tokens/revoke""",
}

# Below /data/.
PAGE = lines("""
permissions; status; names; backups; certificates; events; stats; node-usage/host-1; service-usage/web; snapshots/data
history/shop; history/broken; moves/shop; stored-backups/shop; jobs/broken; service/web; service/{}; revisions/web; revisions/{}; logs/{}
""")
PREVIEWS: list[dict[str, object]] = [
    {"roll-back-project": {"project": "shop", "release": 1}},
    {"roll-back-project": {"project": "shop", "point": "before"}},
    {"restore": {"volume": "data", "snapshot": "before"}},
    {"move": {"service": "web", "to": "host-1"}},
    {"drain": {"node": "host-1"}},
]


def routes() -> list[str]:
    paths = json.loads((ROOT / "crates/api/openapi.json").read_text())["paths"]
    return [f"{method.upper()} {path}" for path, methods in paths.items() for method in methods]


def get_paths() -> list[str]:
    patterns = [route.split()[1] for route in routes() if route.startswith("GET ")]
    patterns = [pattern.replace("{node}", "host-1") for pattern in patterns]
    return [pattern.replace("{name}", name) for pattern in patterns for name in PARAMETERS.get(pattern, ["web"])]


def subcommands(help_text: str) -> list[str]:
    """The commands that a help text lists."""
    listing = re.split(r"^(?:Arguments|Options|Global options):", help_text.partition("\nUsage:")[2], flags=re.MULTILINE)[0]
    return [name for name in re.findall(r"^  ([a-z][\w-]*)  ", listing, re.MULTILINE) if name != "help"]


def uncovered(commands: Iterable[str]) -> list[str]:
    called = [*READING, *ASKING, *SHOWING, *LOCAL, *CHANGING, *PREPARING, *lines("\n".join(EXCUSED_COMMANDS.values()))]
    called = [re.sub(r"(--timeout|-f) \S+ ", "", f"{line} ") for line in called]
    missing = [f"the command {command}" for command in commands if not any(line.startswith(f"{command} ") for line in called)]
    covered = [*(f"POST {path}" for path in READING_BODIES | ASKING_BODIES), *lines("\n".join(EXCUSED_ROUTES.values()))]
    missing += [f"the route {route}" for route in routes() if not route.startswith("GET ") and route not in covered]
    documents = re.findall(r'^ +\("([\w-]+)", \[', (ROOT / "crates/cli/src/commands/ui/data.rs").read_text(), re.MULTILINE)
    assert documents, "the page's documents are no longer found"
    return missing + [f"the page's document {name}" for name in documents if name not in {path.split("/")[0] for path in PAGE}]
