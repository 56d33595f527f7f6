package main

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func requireKeys(client *clientv3.Client, prefix string, expected int) {
	count := must(client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
	require(count == int64(expected), "expected %d keys under %s, got %d", expected, prefix, count)
}

func readConcurrently(client *clientv3.Client) {
	must(client.Put(ctx, "key", "value"))
	allAtOnce(*size, func(int) { requireKeys(client, "key", 1) })
}

func putOnOneConnection(client *clientv3.Client) {
	allAtOnce(*size, func(n int) { must(client.Put(ctx, fmt.Sprint("large/", n), largeValue())) })
	requireKeys(client, "large/", *size)
}

func putOnOwnConnections(client *clientv3.Client) {
	allAtOnce(*size, func(n int) { must(connect().Put(ctx, fmt.Sprint("large/", n), largeValue())) })
	requireKeys(client, "large/", *size)
}

// connectManyClients acts like many services behind one NAT. Each registers itself and watches a key.
func connectManyClients(client *clientv3.Client) {
	watches := make([]clientv3.WatchChan, *size)
	inParallel(*size, 200, func(n int) {
		service := connect()
		lease := clientv3.WithLease(grantAndKeepAlive(ctx, service))
		must(service.Put(ctx, fmt.Sprint("services/", n), "address", lease))
		watches[n] = watch(ctx, service, "key")
	})
	must(client.Put(ctx, "key", "value"))
	for _, responses := range watches {
		requireEvent(responses)
	}
	requireKeys(client, "services/", *size)
}

// commitNestedTxn writes size³ keys. Up to a size of 42, the three levels fit into --max-txn-ops.
func commitNestedTxn(client *clientv3.Client) {
	keys := 0
	var build func(depth int) clientv3.Op
	build = func(depth int) clientv3.Op {
		if depth == 0 {
			keys++
			return clientv3.OpPut(fmt.Sprint("n", keys), "")
		}
		operations := make([]clientv3.Op, *size)
		for n := range operations {
			operations[n] = build(depth - 1)
		}
		return clientv3.OpTxn(nil, operations, nil)
	}
	must(client.Do(ctx, build(3)))
	requireKeys(client, "n", keys)
}

func downloadSnapshots(client *clientv3.Client) {
	putLargeValues(client)
	allAtOnce(*size, func(int) {
		// Keep only the checksum at the end. Collecting large snapshots would stall this client.
		snapshot := bufio.NewReaderSize(must(connect().Snapshot(ctx)), 1<<16)
		digest := sha256.New()
		for {
			data, err := snapshot.Peek(snapshot.Size())
			require(err == nil || err == io.EOF, "a snapshot failed: %v", err)
			end := len(data) - sha256.Size
			digest.Write(data[:end])
			if err == io.EOF {
				require(bytes.Equal(digest.Sum(nil), data[end:]), "a snapshot has the wrong checksum")
				return
			}
			must(snapshot.Discard(end))
		}
	})
}

func hashOnOneConnection(client *clientv3.Client) {
	requestHashes(client, func() *clientv3.Client { return client })
}

func hashOnOwnConnections(client *clientv3.Client) {
	requestHashes(client, connect)
}

// requestHashes bypasses clientv3.Maintenance, which opens a connection for each call.
func requestHashes(client *clientv3.Client, getClient func() *clientv3.Client) {
	getHash := func(caller *clientv3.Client) uint32 {
		return must(pb.NewMaintenanceClient(caller.ActiveConnection()).HashKV(ctx, &pb.HashKVRequest{})).Hash
	}
	fill(client, maxTxnOps)
	expected := getHash(client)
	callers := make([]*clientv3.Client, *size)
	inParallel(*size, 200, func(n int) {
		callers[n] = getClient()
		must(callers[n].Get(ctx, "key"))
	})
	allAtOnce(*size, func(n int) { require(getHash(callers[n]) == expected, "the hashes differ") })
}
