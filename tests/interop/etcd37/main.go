// An unmodified etcd 3.7, for the tests that compare Kvorum with it or mix their members.
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() {
	etcdmain.Main(os.Args)
}
