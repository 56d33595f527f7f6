// The steps of a restore, which depend on what runs the members. The old cluster must be unable to start before the new
// one does, or both would accept writes. tests/e2e/ui/test_restore_steps.py follows these steps.

import { UNKNOWN_DIRECTORY, commands, findDirectory } from "../../commands.js";
import { serverInfo } from "../../gateway.js";
import { formatList } from "../../format.js";

/** @typedef {import("../../commands.js").RestoreSource} RestoreSource */
/** @typedef {import("../../components.js").Step} Step */

/** @returns {Step[]} */
export function planSnapshotRestore() {
  return [
    { text: "Stop all processes that use this store, or two stores would give out the same locks." },
    { text: "Replace its directory. The old one is kept beside it.", commands: [{ text: commands.restoreSnapshot(serverInfo.directory) }] },
    { text: "Start the processes again." },
  ];
}

/** Return the steps, unless the members are unknown. @param {RestoreSource} source @param {pb.MemberReport[]} members */
export function planRestore(source, members) {
  const voters = members.filter(({ learner }) => !learner);
  const own = voters.find(({ name }) => name === serverInfo.member) ?? voters[0];
  if (!own) return undefined;
  const others = members.filter((member) => member !== own);
  if (serverInfo.manager === "up") return planForUp(source, own, others);
  if (serverInfo.manager === "join") return planForJoin(source, own, others);
  return planForFlags(source, own, members);
}

/** @param {RestoreSource} source @param {pb.MemberReport} own @param {pb.MemberReport[]} others @returns {Step[]} */
function planForUp(source, own, others) {
  const password = source.at ? " Its `kvorumctl.env` must have the password that the user `kvorum` had at the restored time." : "";
  const moves = planMoves("Move the whole directory of each other member away, or they would start the old cluster again.", others);
  /** @type {Step} */
  const rejoin = {
    text: "Let the others join, one at a time. For each, create a token, and put it in place of TOKEN. Add any other flags of the member's first start.",
    commands: others.flatMap((member) => [
      { text: commands.createJoinToken(own.name), on: own.name },
      { text: commands.joinAgain(member, getDirectory(member)), on: member.name },
    ]),
  };
  return [
    { text: `Stop all members: ${listNames([own, ...others])}. Run the commands below as the owner of each member's directory.` },
    {
      text: `Replace the data of ${own.name}, and continue only if this succeeds. The old data is kept. ${describeNeeds(source, own)}`,
      commands: [{ text: commands.restoreMember(source, own, getDirectory(own)), on: own.name }],
    },
    ...(others.length ? [moves] : []),
    {
      text: `Start ${own.name}, with this command or as a service.${password}`,
      commands: [{ text: commands.startMember(getDirectory(own)), on: own.name }],
    },
    ...(others.length ? [rejoin] : []),
  ];
}

/**
 * embed.join cannot use the result of a plain restore, but it can grow from a local store.
 * @param {RestoreSource} source @param {pb.MemberReport} own @param {pb.MemberReport[]} others @returns {Step[]}
 */
function planForJoin(source, own, others) {
  return [
    { text: "Stop all instances, including any standbys. Run the commands below as the owner of each instance's directory." },
    {
      text: `Replace the directory of ${own.name}, and continue only if this succeeds. The old one is kept. ${describeNeeds(source, own)}`,
      commands: [{ text: commands.restoreLocal(source, getDirectory(own)), on: own.name }],
    },
    planMoves("Move the directories of all other instances away, also those of standbys, which this page does not know.", others),
    { text: "Start all instances with a new, empty archive as `backup_to` and `restore_from`, and without `create=False`." },
  ];
}

/** @param {RestoreSource} source @param {pb.MemberReport} own @param {pb.MemberReport[]} members @returns {Step[]} */
function planForFlags(source, own, members) {
  const voters = members.filter(({ learner }) => !learner);
  const learners = members.filter(({ learner }) => learner);
  const restore =
    voters.length > 1
      ? `This restores nothing yet, but prints one command each for ${listNames(voters)}, so that all get the same data. Run each on its member's machine, where it creates the directory \`new\`.`
      : `Create the directory \`new\` on the machine of ${own.name}.`;
  return [
    { text: `Stop all members: ${listNames(members)}.` },
    { text: `${restore} ${describeNeeds(source)}`, commands: [{ text: commands.restoreCluster(source, own, voters) }] },
    { text: "On each machine, move the old data directory away, or the old cluster could start again. Do the same with a separate `--wal-dir`." },
    { text: `Start ${listNames(voters)} with the usual flags, but with the path of \`new\` as \`--data-dir\`, and without \`--wal-dir\`.` },
    ...(learners.length ? [{ text: `Add ${listNames(learners)} to the new cluster, starting from an empty data directory.` }] : []),
  ];
}

/** @param {string} text @param {pb.MemberReport[]} members @returns {Step} */
function planMoves(text, members) {
  return {
    text: text + describeUnknownDirectories(members),
    commands: members.map((member) => ({ text: commands.moveAway(getDirectory(member)), on: member.name })),
  };
}

/** Say what the user must supply for the restore command. @param {RestoreSource} source @param {pb.MemberReport[]} members whose directory it names */
function describeNeeds({ archive, isEncrypted, hasKeyFromSecret }, ...members) {
  const key = hasKeyFromSecret ? "cluster.secret is a file with the cluster's secret" : "backup.key is the file with your private key";
  return [
    archive.startsWith("file:") ? "" : "Export the archive's credentials first.",
    isEncrypted ? `The backups are encrypted: ${key}.` : "",
    archive.includes("<hidden>") ? "Replace <hidden> with the secret part of the archive's URL." : "",
    describeUnknownDirectories(members),
  ].join(" ");
}

/** @param {pb.MemberReport[]} members */
function describeUnknownDirectories(members) {
  return members.some((member) => getDirectory(member) === UNKNOWN_DIRECTORY) ? ` Replace ${UNKNOWN_DIRECTORY} with the member's directory, here and below.` : "";
}

/** @param {pb.MemberReport} member */
function getDirectory({ name = "" }) {
  return findDirectory(name) || UNKNOWN_DIRECTORY;
}

/** @param {pb.MemberReport[]} members */
function listNames(members) {
  return formatList(members.map(({ name = "" }) => name));
}
