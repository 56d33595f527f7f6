// All commands that the pages suggest, except those of findings, which come from the member. Each works as it is
// copied. tests/e2e/ui/test_suggested_commands.py runs every entry of `commands`.

import { getCachedResponse, useQuery } from "./queries.js";
import { isLocalStore, serverInfo } from "./gateway.js";
import { arrangeWords, quote, quoteKey } from "./shell.js";

/** The data of a member in a default directory, which needs no KVORUM_DIR. */
const DEFAULT_DATA_DIR = /(^\/var\/lib|\/\.local\/share)\/kvorum\/data$/;

const DIRECTORIES_INTERVAL_SECONDS = 300;

/** Keep the members' directories at hand for all commands. Unlike a local store's, only root may see them. */
export function useMemberDirectories() {
  // The condition never changes, so the hook may depend on it.
  if (serverInfo.manager && !isLocalStore) useQuery("insight/members", {}, DIRECTORIES_INTERVAL_SECONDS);
}

/** Return the quoted KVORUM_DIR for a member, or "" if it needs none, or this user may not see it. @param {string} name */
function findDirectory(name) {
  if (isLocalStore) return serverInfo.directory;
  const { managed, data_dir: dataDir } = getCachedResponse("insight/members")?.members?.find((member) => member.name === name) ?? {};
  return managed && dataDir && !DEFAULT_DATA_DIR.test(dataDir) ? quote(dataDir.replace(/\/[^/]*$/, "")) : "";
}

/**
 * Add the member's directory to a command, unless it already has it.
 * @param {string} command
 * @param {string} [member] on whose machine it runs; by default, the one that serves the page
 */
export function addDirectory(command, member) {
  const directory = /^kvorumctl /.test(command) && findDirectory(member || serverInfo.member);
  return directory ? `KVORUM_DIR=${directory} ${command}` : command;
}

/** @param {string} name @param {string[]} args quoted @param {string[]} flags quoted */
function ctl(name, args = [], flags = []) {
  return addDirectory(`kvorumctl ${name} ${arrangeWords(args, flags)}`.trimEnd());
}

/**
 * @typedef {object} RestoreSource
 * @property {string} archive
 * @property {string} [at] a time or a revision. Without it, the command restores the newest state
 * @property {boolean} [isEncrypted]
 * @property {string[]} [signingKeys]
 */

/** @param {RestoreSource} source */
function listRestoreFlags({ at, isEncrypted, signingKeys = [] }) {
  return [
    ...(at ? ["--at", quote(at)] : []),
    ...(isEncrypted ? ["--identity", "backup.key"] : []),
    ...(signingKeys.length ? ["--signed-by", quote(signingKeys.join(","))] : []),
    ...["--data-dir", "new"],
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

/** Keys and prefixes are written as `decodeKey` returns them. */
export const commands = {
  doctor: () => ctl("doctor"),
  /** @param {string} since */
  listEvents: (since) => ctl("events", [], ["--since", quote(since)]),
  listQueues: () => ctl("queues"),
  openDashboard: () => ctl("ui"),
  createJoinToken: () => ctl("member token"),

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

  saveSnapshot: () => ctl("snapshot save", ["backup.db"]),
  restoreSnapshot: () => "kvorumutl restore-local backup.db --data-dir new",
  /** @param {string} archive */
  startWithBackups(archive) {
    // Without the directory, this would create an empty cluster in the default one.
    const directory = findDirectory(serverInfo.member);
    return `${directory && `KVORUM_DIR=${directory} `}kvorum up --backup-to ${quote(archive)}`;
  },
  /** @param {RestoreSource} source */
  restoreLocal: (source) => `kvorumutl restore-local ${arrangeWords([quote(source.archive)], listRestoreFlags(source))}`,
  /** @param {RestoreSource} source @param {pb.MemberReport} own @param {pb.MemberReport[]} members of the new cluster */
  restoreCluster(source, own, members) {
    const flags = [...listRestoreFlags(source), ...listMemberFlags(own, members)];
    return `kvorumutl restore ${arrangeWords([quote(source.archive)], flags)}`;
  },
};
