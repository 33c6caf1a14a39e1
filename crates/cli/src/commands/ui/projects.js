// Groups services and volumes by project, under the names that their Compose files use. Pure.

// The records of a cluster-wide name: one, or the members of a set, such as `db-2`.
function expand(records, name, claimed) {
  if (records.has(name)) return [records.get(name)];
  const isMember = (record) => record.name.match(/^(.*)-\d+$/)?.[1] === name && !claimed.has(record.name);
  return [...records.values()].filter(isMember);
}

function assign(all, entries) {
  const records = new Map(all.map((record) => [record.name, record]));
  const claimed = new Set(entries.map(({ name }) => name));
  const owned = entries.flatMap(({ project, key, name, path, member }) =>
    expand(records, name, claimed).map((record) => {
      const suffix = record.name.slice(name.length);
      const label = (path ?? key) + suffix;
      return { ...record, project, member, key: key + suffix, label, title: `${label} of ${project}` };
    }),
  );
  const listed = new Set(owned.map(({ name }) => name));
  const others = all.filter(({ name }) => !listed.has(name));
  return [...owned, ...others.map((record) => ({ ...record, project: null, label: record.name, title: record.name }))];
}

// The project named null has whatever belongs to no other.
export function byProject(status, projects) {
  const entries = (kind, describe) =>
    projects.flatMap((project) => Object.entries(project[kind]).map(([key, value]) => ({ project: project.name, key, ...describe(value) })));
  const locations = entries("volumes", ({ volume, member, path }) => ({ name: volume, member, path }));
  // The only member of a group is restored as the whole volume.
  const hasSiblings = ({ name, member }) => locations.some((other) => other.name === name && other.member && other.member !== member);
  const withRole = (volume) => ({ ...volume, isInDatabaseCluster: status.member_volumes?.includes(volume.id) });
  const volumes = assign(status.volumes.map(withRole), locations.map((entry) => (entry.member && hasSiblings(entry) ? entry : { ...entry, member: null })));
  const services = assign(status.services, entries("services", (name) => ({ name })));
  return [...projects.map(({ name }) => name), null].map((name) => ({
    name,
    services: services.filter(({ project }) => project === name),
    volumes: volumes.filter(({ project }) => project === name),
  }));
}
