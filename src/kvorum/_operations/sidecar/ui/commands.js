// All commands that the pages suggest, except those of findings, which come from the member. Each says where its cluster
// is, because the shell's default may be another one. tests/e2e/ui/test_suggested_commands.py runs every entry of `commands`.

import { getCachedResponse, useQuery } from "./queries.js";
import { isLocalStore, serverInfo, sessionNumber } from "./gateway.js";
import { arrangeWords, quote, quoteKey } from "./shell.js";

const DIRECTORIES_INTERVAL_SECONDS = 300;

/** Stands for a directory that the page does not know. Unless the user replaces it, a command fails. */
export const UNKNOWN_DIRECTORY = "DIRECTORY";

/** An address that leads to another server on each machine. */
const LOCAL_ADDRESS = /unixs?:|:\/\/(localhost|127\.[\d.]+|0\.0\.0\.0|\[::1?\]):/;

/** The quoted directories by member. They are kept when a member stops, as it does for a restore. @type {Map<string, string>} */
const directories = new Map();
sessionNumber.subscribe(() => directories.clear());

/** Keep the members' directories at hand for all commands. Unlike a local store's, only root may see them. */
export function useMemberDirectories() {
  // The condition never changes, so the hook may depend on it.
  if (serverInfo.manager && !isLocalStore) useQuery("insight/members", {}, DIRECTORIES_INTERVAL_SECONDS);
}

/** Return what is known about a member, the most recent report last. @param {string} name */
function listReports(name) {
  const responses = [getCachedResponse("insight/members"), getCachedResponse("insight/diagnose")];
  return responses.flatMap((response) => response?.members ?? []).filter((member) => member.name === name);
}

/** Return the quoted KVORUM_DIR of a member, or "" if it has none, or this user may not see it. @param {string} name */
export function findDirectory(name) {
  if (isLocalStore) return serverInfo.directory;
  for (const { managed, data_dir: dataDir } of listReports(name)) {
    if (managed && dataDir) directories.set(name, quote(dataDir.replace(/\/[^/]*$/, "")));
  }
  return directories.get(name) ?? "";
}

/** Return a member's client URL, preferably one that works on every machine. @param {string} name */
function findEndpoint(name) {
  const urls = listReports(name).at(-1)?.client_urls ?? serverInfo.endpoints.split(" ");
  return urls.find((url) => !LOCAL_ADDRESS.test(url)) ?? urls[0] ?? "";
}

/**
 * Add the member's directory or address to a command, unless it already has one. Unlike --endpoints, the variable
 * replaces one that is set in the shell.
 * @param {string} command
 * @param {string} [member] on whose machine it must run
 */
export function addTarget(command, member) {
  if (!command.startsWith("kvorumctl ")) return command;
  const name = member || serverInfo.member;
  const needsFiles = command === "kvorumctl recover" || (member && serverInfo.manager);
  const directory = findDirectory(name) || (needsFiles && UNKNOWN_DIRECTORY);
  return directory ? `KVORUM_DIR=${directory} ${command}` : `ETCDCTL_ENDPOINTS=${quote(findEndpoint(name))} ${command}`;
}

/** Whether a command would mean another cluster on another machine. @param {string} command a result of `addTarget` */
export function isForOneMachine(command) {
  const endpoint = /(?:^| )ETCDCTL_ENDPOINTS=(\S+)/.exec(command)?.[1];
  return endpoint ? LOCAL_ADDRESS.test(endpoint) : /(^| )KVORUM_DIR=/.test(command);
}

/** @param {string} name @param {string[]} args quoted @param {string[]} flags quoted */
function ctl(name, args = [], flags = []) {
  return addTarget(`kvorumctl ${name} ${arrangeWords(args, flags)}`.trimEnd());
}

/** @typedef {{ name: string, prefix: string }} QueueName as `decodeKey` returns them */

/** @param {QueueName} queue @param {string} flag quoted */
function ctlQueue({ name, prefix }, flag) {
  return ctl("queues", [quoteKey(name)], [flag, `--prefix=${quoteKey(prefix)}`]);
}

/** The time in the name keeps `mv` from moving a directory into that of an earlier restore. @param {string} path quoted */
function moveAway(path) {
  return `mv ${path} ${path}.old-${new Date(performance.timeOrigin).toISOString().replace(/\D/g, "").slice(0, 14)}`;
}

/** Replace a directory only once its restore has succeeded. @param {string} path quoted @param {(dataDir: string) => string} restore */
function restoreInPlace(path, restore) {
  return [restore(`${path}.restored`), moveAway(path), `mv ${path}.restored ${path}`].join(" && ");
}

/**
 * @typedef {object} RestoreSource
 * @property {string} archive
 * @property {string} [at] a time or a revision. Without it, the command restores the newest state
 * @property {boolean} [isEncrypted]
 * @property {boolean} [hasKeyFromSecret] whether the secret of embed.join decrypts the backups
 * @property {string[]} [signingKeys]
 */

/** @param {RestoreSource} source @param {string} dataDir quoted */
function listRestoreFlags({ at, isEncrypted, hasKeyFromSecret, signingKeys = [] }, dataDir) {
  const key = hasKeyFromSecret ? ["--secret-file", "cluster.secret"] : ["--identity", "backup.key"];
  return [
    ...(at ? ["--at", quote(at)] : []),
    ...(isEncrypted ? key : []),
    ...(signingKeys.length ? ["--signed-by", quote(signingKeys.join(","))] : []),
    ...["--data-dir", dataDir],
  ];
}

/** @param {pb.MemberReport} own @param {pb.MemberReport[]} members */
function listMemberFlags(own, members) {
  const cluster = members.flatMap(({ name, peer_urls: urls = [] }) => urls.map((url) => `${name}=${url}`));
  return [
    ...["--name", quote(own.name ?? "")],
    ...["--initial-advertise-peer-urls", quote(own.peer_urls?.join(",") ?? "")],
    ...["--initial-cluster", quote(cluster.join(","))],
  ];
}

/** @param {RestoreSource} source @param {pb.MemberReport} own @param {pb.MemberReport[]} members @param {string} dataDir quoted */
function formatRestore(source, own, members, dataDir) {
  const flags = [...listRestoreFlags(source, dataDir), ...listMemberFlags(own, members)];
  return `kvorumutl restore ${arrangeWords([quote(source.archive)], flags)}`;
}

/** Return the flags of `kvorum up` that give a member its address again, unless that needs none. @param {pb.MemberReport} member */
function listAddressFlags({ client_urls: [url = ""] = [] }) {
  const address = quote(url.replace(/^\w+:\/\//, ""));
  if (LOCAL_ADDRESS.test(url)) return ["--listen", address];
  const port = /:(\d+)$/.exec(url)?.[1] ?? "2379";
  return port === "2379" ? [] : ["--listen", `0.0.0.0:${port}`, "--advertise", address];
}

/** Keys and prefixes are written as `decodeKey` returns them. */
export const commands = {
  doctor: () => ctl("doctor"),
  /** @param {string} since */
  listEvents: (since) => ctl("events", [], ["--since", quote(since)]),
  listQueues: () => ctl("queues"),
  /** @param {QueueName} queue */
  listQueueItems: (queue) => ctlQueue(queue, "--list"),
  /** @param {QueueName} queue @param {string} id */
  retryQueueItem: (queue, id) => ctlQueue(queue, `--retry=${quote(id)}`),
  /** @param {QueueName} queue @param {string} id */
  deleteQueueItem: (queue, id) => ctlQueue(queue, `--delete=${quote(id)}`),
  openDashboard: () => ctl("ui"),
  /** @param {string} [member] on whose machine it runs */
  createJoinToken: (member = serverInfo.member) => addTarget("kvorumctl member token", member),

  putExample: () => ctl("put", ["/hello", "world"]),
  importKeys: () => ctl("import", ["keys.yaml"]),
  /** @param {string} key @param {string} [revision] */
  getKey: (key, revision) => ctl("get", [quoteKey(key)], revision ? ["--rev", quote(revision)] : []),
  /** @param {string} prefix */
  getPrefix: (prefix) => ctl("get", [quoteKey(prefix)], ["--prefix"]),
  /** @param {string} prefix */
  exportPrefix: (prefix) => ctl("export", [quoteKey(prefix)]),
  /** @param {string} prefix */
  watchPrefix(prefix) {
    // This command takes what follows "--" for a program to run.
    if (prefix.startsWith("-")) return `ETCDCTL_WATCH_KEY=${quoteKey(prefix)} ${ctl("watch", [], ["--prefix"])}`;
    return ctl("watch", [quoteKey(prefix)], ["--prefix"]);
  },

  addRoot: () => ctl("user add", ["root"]),
  enableAuth: () => ctl("auth enable"),
  /** A user without a role first gets one with the same name. @param {string} prefix @param {string} user @param {string} [role] */
  grantRead(prefix, user, role) {
    const grant = ctl("role grant-permission", [quote(role ?? user), "read", quoteKey(prefix)], ["--prefix"]);
    if (role) return grant;
    return [ctl("role add", [quote(user)]), ctl("user grant-role", [quote(user), quote(user)]), grant].join(" && ");
  },

  /** @param {string} revision */
  compact: (revision) => ctl("compaction", [quote(revision)], ["--physical"]),
  defragment: () => ctl("defrag", [], ["--cluster"]),

  /** @param {string} archive */
  listArchive: (archive) => ctl("backup list", [quote(archive)]),
  saveSnapshot: () => ctl("snapshot save", ["backup.db"]),
  /** @param {string} directory quoted, here and below */
  restoreSnapshot: (directory) => restoreInPlace(directory, (dataDir) => `kvorumutl restore-local backup.db --data-dir ${dataDir}`),
  /** @param {RestoreSource} source @param {string} directory */
  restoreLocal(source, directory) {
    return restoreInPlace(directory, (dataDir) => `kvorumutl restore-local ${arrangeWords([quote(source.archive)], listRestoreFlags(source, dataDir))}`);
  },
  /** Restore a member of `kvorum up` as a cluster of its own. @param {RestoreSource} source @param {pb.MemberReport} own @param {string} directory */
  restoreMember: (source, own, directory) => restoreInPlace(`${directory}/data`, (dataDir) => formatRestore(source, own, [own], dataDir)),
  /** @param {RestoreSource} source @param {pb.MemberReport} own @param {pb.MemberReport[]} members of the new cluster */
  restoreCluster: (source, own, members) => formatRestore(source, own, members, "new"),
  moveAway,

  // `kvorum up` creates an empty cluster in a directory without a member, so these need the real one.
  /** @param {string} archive @param {string} directory */
  startWithBackups: (archive, directory) => `KVORUM_DIR=${directory} kvorum up --backup-to ${quote(archive)}`,
  /** @param {string} directory */
  startMember: (directory) => `test -d ${directory}/data && KVORUM_DIR=${directory} kvorum up`,
  /** @param {pb.MemberReport} member @param {string} directory */
  joinAgain(member, directory) {
    return [`KVORUM_DIR=${directory} kvorum up --join TOKEN`, `--name=${quote(member.name ?? "")}`, ...listAddressFlags(member)].join(" ");
  },
};
