"""Side-by-side benchmarks of Kvorum and etcd, and the soak test. See README.md."""
