// Written by scripts/ui/gen_gateway_types.py from proto/. A field that is absent is 0, empty or not known.
// Numbers of 64 bits are texts, and bytes are texts in base64.

declare namespace pb {
interface Calls {
  "auth/authenticate": [AuthenticateRequest, AuthenticateResponse];
  "auth/disable": [AuthDisableRequest, AuthDisableResponse];
  "auth/enable": [AuthEnableRequest, AuthEnableResponse];
  "auth/role/add": [AuthRoleAddRequest, AuthRoleAddResponse];
  "auth/role/delete": [AuthRoleDeleteRequest, AuthRoleDeleteResponse];
  "auth/role/get": [AuthRoleGetRequest, AuthRoleGetResponse];
  "auth/role/grant": [AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse];
  "auth/role/list": [AuthRoleListRequest, AuthRoleListResponse];
  "auth/role/revoke": [AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse];
  "auth/status": [AuthStatusRequest, AuthStatusResponse];
  "auth/user/add": [AuthUserAddRequest, AuthUserAddResponse];
  "auth/user/changepw": [AuthUserChangePasswordRequest, AuthUserChangePasswordResponse];
  "auth/user/delete": [AuthUserDeleteRequest, AuthUserDeleteResponse];
  "auth/user/get": [AuthUserGetRequest, AuthUserGetResponse];
  "auth/user/grant": [AuthUserGrantRoleRequest, AuthUserGrantRoleResponse];
  "auth/user/list": [AuthUserListRequest, AuthUserListResponse];
  "auth/user/revoke": [AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse];
  "cluster/member/add": [MemberAddRequest, MemberAddResponse];
  "cluster/member/list": [MemberListRequest, MemberListResponse];
  "cluster/member/promote": [MemberPromoteRequest, MemberPromoteResponse];
  "cluster/member/remove": [MemberRemoveRequest, MemberRemoveResponse];
  "cluster/member/update": [MemberUpdateRequest, MemberUpdateResponse];
  "election/campaign": [CampaignRequest, CampaignResponse];
  "election/leader": [LeaderRequest, LeaderResponse];
  "election/proclaim": [ProclaimRequest, ProclaimResponse];
  "election/resign": [ResignRequest, ResignResponse];
  "insight/backups": [BackupsRequest, BackupsResponse];
  "insight/diagnose": [DiagnoseRequest, DiagnoseResponse];
  "insight/events": [EventsRequest, EventsResponse];
  "insight/held": [HeldRequest, HeldResponse];
  "insight/members": [MembersRequest, MembersResponse];
  "insight/rights": [RightsRequest, RightsResponse];
  "insight/space": [SpaceRequest, SpaceResponse];
  "insight/traffic": [TrafficRequest, TrafficResponse];
  "insight/tree": [TreeRequest, TreeResponse];
  "insight/versions": [VersionsRequest, VersionsResponse];
  "insight/visit": [VisitRequest, VisitResponse];
  "insight/writers": [WritersRequest, WritersResponse];
  "kv/compaction": [CompactionRequest, CompactionResponse];
  "kv/deleterange": [DeleteRangeRequest, DeleteRangeResponse];
  "kv/lease/leases": [LeaseLeasesRequest, LeaseLeasesResponse];
  "kv/lease/revoke": [LeaseRevokeRequest, LeaseRevokeResponse];
  "kv/lease/timetolive": [LeaseTimeToLiveRequest, LeaseTimeToLiveResponse];
  "kv/put": [PutRequest, PutResponse];
  "kv/range": [RangeRequest, RangeResponse];
  "kv/txn": [TxnRequest, TxnResponse];
  "lease/grant": [LeaseGrantRequest, LeaseGrantResponse];
  "lease/leases": [LeaseLeasesRequest, LeaseLeasesResponse];
  "lease/revoke": [LeaseRevokeRequest, LeaseRevokeResponse];
  "lease/timetolive": [LeaseTimeToLiveRequest, LeaseTimeToLiveResponse];
  "lock/lock": [LockRequest, LockResponse];
  "lock/unlock": [UnlockRequest, UnlockResponse];
  "maintenance/alarm": [AlarmRequest, AlarmResponse];
  "maintenance/defragment": [DefragmentRequest, DefragmentResponse];
  "maintenance/downgrade": [DowngradeRequest, DowngradeResponse];
  "maintenance/hash": [HashRequest, HashResponse];
  "maintenance/hashkv": [HashKVRequest, HashKVResponse];
  "maintenance/status": [StatusRequest, StatusResponse];
  "maintenance/transfer-leadership": [MoveLeaderRequest, MoveLeaderResponse];
}

interface Permission {
  permType?: "READ" | "WRITE" | "READWRITE";
  key?: string;
  range_end?: string;
}

interface UserAddOptions {
  no_password?: boolean;
}

interface AlarmMember {
  memberID?: string;
  alarm?: "NONE" | "NOSPACE" | "CORRUPT";
}

interface AlarmRequest {
  action?: "GET" | "ACTIVATE" | "DEACTIVATE";
  memberID?: string;
  alarm?: "NONE" | "NOSPACE" | "CORRUPT";
}

interface AlarmResponse {
  header?: ResponseHeader;
  alarms?: (AlarmMember)[];
}

interface AuthDisableRequest {
}

interface AuthDisableResponse {
  header?: ResponseHeader;
}

interface AuthEnableRequest {
}

interface AuthEnableResponse {
  header?: ResponseHeader;
}

interface AuthRoleAddRequest {
  name?: string;
}

interface AuthRoleAddResponse {
  header?: ResponseHeader;
}

interface AuthRoleDeleteRequest {
  role?: string;
}

interface AuthRoleDeleteResponse {
  header?: ResponseHeader;
}

interface AuthRoleGetRequest {
  role?: string;
}

interface AuthRoleGetResponse {
  header?: ResponseHeader;
  perm?: (Permission)[];
}

interface AuthRoleGrantPermissionRequest {
  name?: string;
  perm?: Permission;
}

interface AuthRoleGrantPermissionResponse {
  header?: ResponseHeader;
}

interface AuthRoleListRequest {
}

interface AuthRoleListResponse {
  header?: ResponseHeader;
  roles?: (string)[];
}

interface AuthRoleRevokePermissionRequest {
  role?: string;
  key?: string;
  range_end?: string;
}

interface AuthRoleRevokePermissionResponse {
  header?: ResponseHeader;
}

interface AuthStatusRequest {
}

interface AuthStatusResponse {
  header?: ResponseHeader;
  enabled?: boolean;
  authRevision?: string;
}

interface AuthUserAddRequest {
  name?: string;
  password?: string;
  options?: UserAddOptions;
  hashedPassword?: string;
}

interface AuthUserAddResponse {
  header?: ResponseHeader;
}

interface AuthUserChangePasswordRequest {
  name?: string;
  password?: string;
  hashedPassword?: string;
}

interface AuthUserChangePasswordResponse {
  header?: ResponseHeader;
}

interface AuthUserDeleteRequest {
  name?: string;
}

interface AuthUserDeleteResponse {
  header?: ResponseHeader;
}

interface AuthUserGetRequest {
  name?: string;
}

interface AuthUserGetResponse {
  header?: ResponseHeader;
  roles?: (string)[];
}

interface AuthUserGrantRoleRequest {
  user?: string;
  role?: string;
}

interface AuthUserGrantRoleResponse {
  header?: ResponseHeader;
}

interface AuthUserListRequest {
}

interface AuthUserListResponse {
  header?: ResponseHeader;
  users?: (string)[];
}

interface AuthUserRevokeRoleRequest {
  name?: string;
  role?: string;
}

interface AuthUserRevokeRoleResponse {
  header?: ResponseHeader;
}

interface AuthenticateRequest {
  name?: string;
  password?: string;
}

interface AuthenticateResponse {
  header?: ResponseHeader;
  token?: string;
}

interface CompactionRequest {
  revision?: string;
  physical?: boolean;
}

interface CompactionResponse {
  header?: ResponseHeader;
}

interface Compare {
  result?: "EQUAL" | "GREATER" | "LESS" | "NOT_EQUAL";
  target?: "VERSION" | "CREATE" | "MOD" | "VALUE" | "LEASE";
  key?: string;
  version?: string;
  create_revision?: string;
  mod_revision?: string;
  value?: string;
  lease?: string;
  range_end?: string;
}

interface DefragmentRequest {
}

interface DefragmentResponse {
  header?: ResponseHeader;
}

interface DeleteRangeRequest {
  key?: string;
  range_end?: string;
  prev_kv?: boolean;
}

interface DeleteRangeResponse {
  header?: ResponseHeader;
  deleted?: string;
  prev_kvs?: (KeyValue)[];
}

interface DowngradeInfo {
  enabled?: boolean;
  targetVersion?: string;
}

interface DowngradeRequest {
  action?: "VALIDATE" | "ENABLE" | "CANCEL";
  version?: string;
}

interface DowngradeResponse {
  header?: ResponseHeader;
  version?: string;
}

interface HashKVRequest {
  revision?: string;
}

interface HashKVResponse {
  header?: ResponseHeader;
  hash?: number;
  compact_revision?: string;
  hash_revision?: string;
}

interface HashRequest {
}

interface HashResponse {
  header?: ResponseHeader;
  hash?: number;
}

interface LeaseGrantRequest {
  TTL?: string;
  ID?: string;
}

interface LeaseGrantResponse {
  header?: ResponseHeader;
  ID?: string;
  TTL?: string;
  error?: string;
}

interface LeaseLeasesRequest {
}

interface LeaseLeasesResponse {
  header?: ResponseHeader;
  leases?: (LeaseStatus)[];
}

interface LeaseRevokeRequest {
  ID?: string;
}

interface LeaseRevokeResponse {
  header?: ResponseHeader;
}

interface LeaseStatus {
  ID?: string;
}

interface LeaseTimeToLiveRequest {
  ID?: string;
  keys?: boolean;
}

interface LeaseTimeToLiveResponse {
  header?: ResponseHeader;
  ID?: string;
  TTL?: string;
  grantedTTL?: string;
  keys?: (string)[];
}

interface Member {
  ID?: string;
  name?: string;
  peerURLs?: (string)[];
  clientURLs?: (string)[];
  isLearner?: boolean;
}

interface MemberAddRequest {
  peerURLs?: (string)[];
  isLearner?: boolean;
}

interface MemberAddResponse {
  header?: ResponseHeader;
  member?: Member;
  members?: (Member)[];
}

interface MemberListRequest {
  linearizable?: boolean;
}

interface MemberListResponse {
  header?: ResponseHeader;
  members?: (Member)[];
}

interface MemberPromoteRequest {
  ID?: string;
}

interface MemberPromoteResponse {
  header?: ResponseHeader;
  members?: (Member)[];
}

interface MemberRemoveRequest {
  ID?: string;
}

interface MemberRemoveResponse {
  header?: ResponseHeader;
  members?: (Member)[];
}

interface MemberUpdateRequest {
  ID?: string;
  peerURLs?: (string)[];
}

interface MemberUpdateResponse {
  header?: ResponseHeader;
  members?: (Member)[];
}

interface MoveLeaderRequest {
  targetID?: string;
}

interface MoveLeaderResponse {
  header?: ResponseHeader;
}

interface PutRequest {
  key?: string;
  value?: string;
  lease?: string;
  prev_kv?: boolean;
  ignore_value?: boolean;
  ignore_lease?: boolean;
}

interface PutResponse {
  header?: ResponseHeader;
  prev_kv?: KeyValue;
}

interface RangeRequest {
  key?: string;
  range_end?: string;
  limit?: string;
  revision?: string;
  sort_order?: "NONE" | "ASCEND" | "DESCEND";
  sort_target?: "KEY" | "VERSION" | "CREATE" | "MOD" | "VALUE";
  serializable?: boolean;
  keys_only?: boolean;
  count_only?: boolean;
  min_mod_revision?: string;
  max_mod_revision?: string;
  min_create_revision?: string;
  max_create_revision?: string;
}

interface RangeResponse {
  header?: ResponseHeader;
  kvs?: (KeyValue)[];
  more?: boolean;
  count?: string;
}

interface RequestOp {
  request_range?: RangeRequest;
  request_put?: PutRequest;
  request_delete_range?: DeleteRangeRequest;
  request_txn?: TxnRequest;
}

interface ResponseHeader {
  cluster_id?: string;
  member_id?: string;
  revision?: string;
  raft_term?: string;
}

interface ResponseOp {
  response_range?: RangeResponse;
  response_put?: PutResponse;
  response_delete_range?: DeleteRangeResponse;
  response_txn?: TxnResponse;
}

interface StatusRequest {
}

interface StatusResponse {
  header?: ResponseHeader;
  version?: string;
  dbSize?: string;
  leader?: string;
  raftIndex?: string;
  raftTerm?: string;
  raftAppliedIndex?: string;
  errors?: (string)[];
  dbSizeInUse?: string;
  isLearner?: boolean;
  storageVersion?: string;
  dbSizeQuota?: string;
  downgradeInfo?: DowngradeInfo;
}

interface TxnRequest {
  compare?: (Compare)[];
  success?: (RequestOp)[];
  failure?: (RequestOp)[];
}

interface TxnResponse {
  header?: ResponseHeader;
  succeeded?: boolean;
  responses?: (ResponseOp)[];
}

interface HealthCheckRequest {
  service?: string;
}

interface HealthCheckResponse {
  status?: "UNKNOWN" | "SERVING" | "NOT_SERVING" | "SERVICE_UNKNOWN";
}

interface HealthListRequest {
}

interface HealthListResponse {
  statuses?: (HealthListResponseStatusesEntry)[];
}

interface HealthListResponseStatusesEntry {
  key?: string;
  value?: HealthCheckResponse;
}

interface Alarm {
  member?: string;
  name?: string;
}

interface BackupReport {
  member?: string;
  name?: string;
  archive?: string;
  taking?: boolean;
  rank?: number;
  newest?: string;
  full?: string;
  tested?: string;
  waiting?: string;
  errors?: (string)[];
  encrypted?: boolean;
  damage?: string;
  signing_key?: string;
}

interface BackupTimeline {
  name?: string;
  begun?: string;
  ended?: string;
  last?: string;
  fulls?: (FullBackup)[];
  changes?: string;
  changes_size?: string;
  unsigned?: boolean;
  broken?: boolean;
}

interface BackupsRequest {
  local?: boolean;
  wish?: "NOTHING" | "FULL" | "TEST";
  contents?: boolean;
}

interface BackupsResponse {
  header?: ResponseHeader;
  reports?: (BackupReport)[];
  timelines?: (BackupTimeline)[];
  silent?: (Silence)[];
  unlisted?: string;
}

interface Certificate {
  use?: string;
  file?: string;
  name?: string;
  ends?: string;
  renews?: boolean;
}

interface DiagnoseRequest {
  evidence?: boolean;
}

interface DiagnoseResponse {
  header?: ResponseHeader;
  facts?: (Fact)[];
  findings?: (Finding)[];
  next?: (Finding)[];
  checks?: number;
  members?: (MemberReport)[];
  evidence?: Evidence;
}

interface Event {
  time?: string;
  kind?: "MEMBERS" | "KEYS" | "USERS" | "SPACE" | "TRAFFIC" | "BACKUPS";
  severity?: "SOUND" | "LATER" | "WARNING" | "FAILING" | "UNKNOWN";
  text?: string;
  member?: string;
  user?: string;
  prefix?: string;
  revision?: string;
  id?: string;
}

interface EventsRequest {
  since?: string;
  until?: string;
  limit?: string;
  local?: boolean;
}

interface EventsResponse {
  header?: ResponseHeader;
  events?: (Event)[];
  silent?: (Silence)[];
}

interface Evidence {
  now?: string;
  revision?: string;
  traffic?: TrafficResponse;
  usual?: TrafficResponse;
  space?: SpaceResponse;
}

interface Fact {
  question?: "WRITES" | "FAILURES" | "SPACE" | "BACKUP" | "CERTIFICATES" | "DATA";
  severity?: "SOUND" | "LATER" | "WARNING" | "FAILING" | "UNKNOWN";
  answer?: string;
  detail?: string;
  detail_severity?: "SOUND" | "LATER" | "WARNING" | "FAILING" | "UNKNOWN";
}

interface Finding {
  rule?: string;
  severity?: "SOUND" | "LATER" | "WARNING" | "FAILING" | "UNKNOWN";
  fault?: string;
  figures?: string;
  since?: string;
  ended?: string;
  command?: string;
  on?: string;
  link?: string;
  member?: string;
  column?: string;
  user?: string;
  address?: string;
  prefix?: string;
  first?: string;
}

interface FullBackup {
  name?: string;
  time?: string;
  revision?: string;
  size?: string;
  tested?: string;
  changes_size?: string;
  damaged?: boolean;
}

interface HeldLease {
  id?: string;
  keys?: string;
  first_key?: string;
  granted?: string;
  left?: string;
  kept_alive?: boolean;
  user?: string;
}

interface HeldLock {
  name?: string;
  holder?: Waiter;
  waiting?: (Waiter)[];
}

interface HeldRequest {
  limit?: string;
  local?: boolean;
  ending?: boolean;
}

interface HeldResponse {
  header?: ResponseHeader;
  leases?: (HeldLease)[];
  all_leases?: string;
  locks?: (HeldLock)[];
}

interface Integrity {
  agreed?: string;
  scrubbed?: string;
  outliers?: (string)[];
  disputed?: boolean;
  damaged?: number;
  blocked?: boolean;
  last_fault?: "NONE" | "DAMAGED_DATABASE" | "DIVERGED" | "LOST_LOG";
  last_repair?: string;
}

interface KeyVersion {
  kv?: KeyValue;
  deleted?: boolean;
  value_size?: string;
  writer?: Writer;
}

interface LastWords {
  member?: string;
  time?: string;
  cause?: "OTHER" | "DISK_FULL" | "DISK_FAILED" | "DAMAGED" | "PORT_IN_USE" | "CANNOT_LISTEN";
  error?: string;
  place?: string;
  withdrawn?: boolean;
}

interface Launch {
  by?: "NOT_KNOWN" | "TERMINAL" | "SYSTEMD" | "SYSTEMD_USER" | "DOCKER" | "PODMAN" | "KUBERNETES";
  name?: string;
  namespace?: string;
  command?: string;
  pid?: number;
  data_dir?: string;
  has_tokens?: boolean;
  member?: string;
}

interface Line {
  quantity?: "CALLS" | "BYTES" | "SECONDS";
  member?: string;
  chosen?: boolean;
  values?: (number)[];
  times?: (Times)[];
}

interface Link {
  member?: string;
  url?: string;
  reached?: boolean;
  error?: string;
  connected?: boolean;
  quiet?: number;
  live?: boolean;
}

interface Load {
  user?: string;
  address?: string;
  method?: string;
  prefix?: string;
  calls?: number;
  bytes?: number;
  errors?: number;
  watches?: number;
  seconds?: number;
}

interface MemberReport {
  id?: string;
  name?: string;
  client_urls?: (string)[];
  state?: "SILENT" | "LEADER" | "FOLLOWER" | "LEARNER" | "CANDIDATE";
  silence?: string;
  last_words?: LastWords;
  heard_words?: (LastWords)[];
  last_heard?: string;
  version?: string;
  release?: string;
  started?: string;
  committed?: string;
  applied?: string;
  behind?: string;
  sync_p50?: number;
  sync_p99?: number;
  sync_history?: (number)[];
  clock_offset?: number;
  db_size?: string;
  db_size_in_use?: string;
  quota?: string;
  disk_free?: string;
  disk_size?: string;
  certificates?: (Certificate)[];
  calls?: number;
  call_p99?: number;
  alarms?: (string)[];
  memory?: string;
  cpu?: number;
  term?: string;
  leader?: string;
  learner?: boolean;
  backup?: BackupReport;
  repaired?: number;
  links?: (Link)[];
  secondhand?: boolean;
  log_term?: string;
  log_index?: string;
  confirmed?: boolean;
  cluster_alarms?: (Alarm)[];
  certificates_unknown?: boolean;
  launch?: Launch;
  peer_urls?: (string)[];
  compacted?: string;
  integrity?: Integrity;
}

interface MembersRequest {
  local?: boolean;
  clock?: number;
}

interface MembersResponse {
  header?: ResponseHeader;
  members?: (MemberReport)[];
}

interface PrefixSize {
  prefix?: string;
  keys?: string;
  live?: string;
  history?: string;
  growth?: number;
  growth_history?: (number)[];
}

interface Retention {
  seconds?: string;
  revision?: string;
  freed?: string;
}

interface Right {
  user?: string;
  reads?: "NOTHING" | "PART" | "ALL";
  reads_below?: (string)[];
  writes?: "NOTHING" | "PART" | "ALL";
  writes_below?: (string)[];
  roles?: (string)[];
  last_seen?: string;
}

interface RightsRequest {
  prefix?: string;
  local?: boolean;
}

interface RightsResponse {
  header?: ResponseHeader;
  rights?: (Right)[];
  users?: string;
}

interface Silence {
  member?: string;
  name?: string;
  reason?: string;
}

interface SlowCall {
  time?: string;
  user?: string;
  address?: string;
  method?: string;
  key?: string;
  is_range?: boolean;
  member?: string;
  seconds?: number;
  steps?: (Step)[];
  result?: string;
}

interface SpaceRequest {
  limit?: string;
  by_growth?: boolean;
  local?: boolean;
}

interface SpaceResponse {
  header?: ResponseHeader;
  live?: string;
  history?: string;
  free?: string;
  quota?: string;
  full_in?: number;
  growth?: number;
  prefixes?: (PrefixSize)[];
  counted?: string;
  retentions?: (Retention)[];
  since?: string;
}

interface Step {
  name?: string;
  seconds?: number;
}

interface Times {
  buckets?: (number)[];
  calls?: (number)[];
}

interface TrafficRequest {
  range?: string;
  until?: string;
  user?: string;
  address?: string;
  method?: string;
  prefix?: string;
  limit?: string;
  local?: boolean;
  average?: boolean;
}

interface TrafficResponse {
  header?: ResponseHeader;
  start?: string;
  step?: number;
  lines?: (Line)[];
  users?: (Load)[];
  addresses?: (Load)[];
  methods?: (Load)[];
  prefixes?: (Load)[];
  senders?: (Load)[];
  slowest?: (SlowCall)[];
  silent?: (Silence)[];
  all?: Load;
  joint?: (Load)[];
}

interface TreeNode {
  name?: string;
  is_key?: boolean;
  keys?: string;
  size?: PrefixSize;
  version?: string;
  value_size?: string;
}

interface TreeRequest {
  prefix?: string;
  after?: string;
  limit?: string;
  order?: "NAME" | "SIZE" | "GROWTH";
}

interface TreeResponse {
  header?: ResponseHeader;
  nodes?: (TreeNode)[];
  more?: boolean;
  keys?: string;
}

interface VersionsRequest {
  key?: string;
  limit?: string;
}

interface VersionsResponse {
  header?: ResponseHeader;
  versions?: (KeyVersion)[];
  more?: boolean;
}

interface VisitRequest {
  name?: string;
  password?: string;
}

interface VisitResponse {
  header?: ResponseHeader;
  token?: string;
}

interface Waiter {
  key?: string;
  lease?: string;
  left?: string;
  writer?: Writer;
}

interface Writer {
  revision?: string;
  time?: string;
  user?: string;
  address?: string;
}

interface WritersRequest {
  revisions?: (string)[];
  local?: boolean;
  at?: string;
}

interface WritersResponse {
  header?: ResponseHeader;
  writers?: (Writer)[];
  at?: string;
}

interface KeyValue {
  key?: string;
  create_revision?: string;
  mod_revision?: string;
  version?: string;
  value?: string;
  lease?: string;
}

interface CampaignRequest {
  name?: string;
  lease?: string;
  value?: string;
}

interface CampaignResponse {
  header?: ResponseHeader;
  leader?: LeaderKey;
}

interface LeaderKey {
  name?: string;
  key?: string;
  rev?: string;
  lease?: string;
}

interface LeaderRequest {
  name?: string;
}

interface LeaderResponse {
  header?: ResponseHeader;
  kv?: KeyValue;
}

interface ProclaimRequest {
  leader?: LeaderKey;
  value?: string;
}

interface ProclaimResponse {
  header?: ResponseHeader;
}

interface ResignRequest {
  leader?: LeaderKey;
}

interface ResignResponse {
  header?: ResponseHeader;
}

interface LockRequest {
  name?: string;
  lease?: string;
}

interface LockResponse {
  header?: ResponseHeader;
  key?: string;
}

interface UnlockRequest {
  key?: string;
}

interface UnlockResponse {
  header?: ResponseHeader;
}
}
