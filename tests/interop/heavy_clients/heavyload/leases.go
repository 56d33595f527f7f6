package main

import (
	"context"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// renewWithSingleCalls resets a stream after each renewal, because KeepAliveOnce works that way.
func renewWithSingleCalls(client *clientv3.Client) {
	lease := must(client.Grant(ctx, *ttl)).ID
	inParallel(*size, 200, func(int) { must(client.KeepAliveOnce(ctx, lease)) })
}

func renewOnOneStream(client *clientv3.Client) {
	keepLeasesAlive(client, func() clientv3.Lease { return client })
}

func renewOnOwnStreams(client *clientv3.Client) {
	keepLeasesAlive(client, func() clientv3.Lease { return clientv3.NewLease(client) })
}

func keepLeasesAlive(client *clientv3.Client, getLessor func() clientv3.Lease) {
	var granted sync.Map // the cluster may also have other leases
	inParallel(*size, 600, func(int) { granted.Store(grantAndKeepAlive(ctx, getLessor()), true) })
	time.Sleep(*hold)
	alive := 0
	for _, lease := range must(client.Leases(ctx)).Leases {
		if _, found := granted.Load(lease.ID); found {
			alive++
		}
	}
	require(alive == *size, "%d of %d leases are alive", alive, *size)
}

// grantAndKeepAlive returns after the first renewal. The lease must live until call is canceled.
func grantAndKeepAlive(call context.Context, lessor clientv3.Lease) clientv3.LeaseID {
	lease := must(lessor.Grant(ctx, *ttl)).ID
	renewals := must(lessor.KeepAlive(call, lease))
	require(<-renewals != nil, "a lease expired before its first renewal")
	go func() {
		for range renewals {
		}
		require(call.Err() != nil, "a lease was lost although the client kept renewing it")
	}()
	return lease
}
