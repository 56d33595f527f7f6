"""A fuzzer that sends generated requests to Kvorum and to a real etcd. See README.md."""
