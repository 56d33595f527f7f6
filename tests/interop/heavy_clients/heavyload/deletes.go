package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	prefix    = "/events/"
	maxTxnOps = 128
)

func keyName(n int) string {
	return fmt.Sprintf("%s%07d", prefix, n)
}

func fill(client *clientv3.Client, keys int, options ...clientv3.OpOption) {
	inParallel((keys+maxTxnOps-1)/maxTxnOps, 8, func(batch int) {
		var puts []clientv3.Op
		for n := batch * maxTxnOps; n < min(keys, (batch+1)*maxTxnOps); n++ {
			puts = append(puts, clientv3.OpPut(keyName(n), "", options...))
		}
		must(client.Txn(ctx).Then(puts...).Commit())
	})
}

func deleteManyKeys(client *clientv3.Client) {
	fill(client, *size)
	observeRemoval(func() { must(client.Delete(ctx, prefix, clientv3.WithPrefix())) })
}

func revokeLargeLease(client *clientv3.Client) {
	lease := must(client.Grant(ctx, 3600)).ID
	fill(client, *size, clientv3.WithLease(lease))
	observeRemoval(func() { must(client.Revoke(ctx, lease)) })
}

func expireLargeLease(client *clientv3.Client) {
	renewing, stopRenewing := context.WithCancel(ctx)
	fill(client, *size, clientv3.WithLease(grantAndKeepAlive(renewing, client)))
	observeRemoval(stopRenewing)
}

// observeRemoval checks what another client sees while all keys are removed: its watch receives
// them in one revision, its serializable reads are served, and its lease survives.
func observeRemoval(remove func()) {
	observer := connect()
	lease := grantAndKeepAlive(ctx, observer)
	deletions := watch(ctx, observer, prefix, clientv3.WithPrefix())
	go func() {
		for {
			readFirstAndLastKey(observer)
			time.Sleep(50 * time.Millisecond)
		}
	}()
	remove()
	events := receive(deletions).Events
	require(len(events) == *size, "expected %d events, got %d", *size, len(events))
	require(events[0].Kv.ModRevision == events[*size-1].Kv.ModRevision, "the revisions differ")
	requireKeys(observer, prefix, 0)
	must(observer.KeepAliveOnce(ctx, lease))
}

func readFirstAndLastKey(client *clientv3.Client) {
	get := func(n int) clientv3.Op { return clientv3.OpGet(keyName(n), clientv3.WithSerializable()) }
	start := time.Now()
	results := must(client.Txn(ctx).Then(get(0), get(*size-1)).Commit()).Responses
	require(time.Since(start) < *maxWait, "a serializable read took %v", time.Since(start))
	first, last := results[0].GetResponseRange().Count, results[1].GetResponseRange().Count
	require(first == last, "a read saw part of a revision")
}
