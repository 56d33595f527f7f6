package main

// This file has the requests that a profile sends at fixed rates.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

const (
	getRate            = 500
	consistentListRate = 50
	conflictShare      = 0.01
	// writesPerPod includes the creation and the deletion.
	writesPerPod   = 5
	eventsPerLease = 1000
)

func (run *profileRun) startTraffic(ctx context.Context) {
	start := func(rate float64, send func(n int, due time.Duration) error) {
		run.tasks.Go(func() { run.sendAtRate(ctx, rate, send) })
	}
	var readable []*cache
	for _, r := range run.resources {
		start(r.Rate, func(n int, due time.Duration) error { return run.write(ctx, r, n, due) })
		if r.idle != nil {
			readable = append(readable, r.caches[:]...)
		}
	}
	start(getRate, func(n int, due time.Duration) error {
		return readable[n%len(readable)].get(ctx, due)
	})
	start(consistentListRate, func(n int, due time.Duration) error {
		return readable[n%len(readable)].listConsistently(ctx, due)
	})
}

// write sends a resource's nth write. The latency includes conflicts and retries.
func (run *profileRun) write(ctx context.Context, r *profileResource, n int, due time.Duration) error {
	client := r.caches[n%apiServerCount].client
	send := func(request func() error) error {
		if err := retry(ctx, request); err != nil {
			return fmt.Errorf("write to %s: %w", r.Name, err)
		}
		run.score.addWrite(due, now())
		return nil
	}
	if r.Name == "events" {
		return send(func() error { return run.createEvent(ctx, r, n%apiServerCount) })
	}
	if r.Name == "pods" && n%writesPerPod == 1 {
		return nil // the previous call made two writes
	}
	obj := <-r.idle
	defer func() { r.idle <- obj }()
	if rand.Float64() < conflictShare {
		obj.revision-- // as if the API server's cache were stale
	}
	if r.Name == "pods" && n%writesPerPod == 0 {
		if err := send(func() error { return r.delete(ctx, client, obj) }); err != nil {
			return err
		}
		obj, due = r.newObject(), now()
	}
	return send(func() error { return r.putUntilSuccess(ctx, client, &obj, clientv3.NoLease) })
}

func (r *resource) putUntilSuccess(
	ctx context.Context, client *kubernetes.Client, obj *object, lease clientv3.LeaseID,
) error {
	for {
		if succeeded, err := r.put(ctx, client, obj, lease); succeeded || err != nil {
			return err
		}
	}
}

func (r *resource) delete(ctx context.Context, client *kubernetes.Client, obj object) error {
	// The object may be gone already, if the response to an earlier attempt was lost.
	for obj.revision != 0 {
		response, err := client.OptimisticDelete(ctx, obj.key, obj.revision,
			kubernetes.DeleteOptions{GetOnFailure: true})
		if err != nil {
			return err
		}
		if response.Succeeded {
			r.acknowledged.add(response.Revision)
		}
		obj.revision = response.KV.GetModRevision()
	}
	return nil
}

func (run *profileRun) createEvent(ctx context.Context, r *profileResource, server int) error {
	client, obj := r.caches[server].client, r.newObject()
	for {
		lease, err := run.eventLease[server].get(ctx, client, run.interval()/2)
		if err == nil {
			err = r.putUntilSuccess(ctx, client, &obj, lease)
		}
		// A shortened lease can expire while the write is delayed.
		if !errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return err
		}
	}
}

// eventLease is the lease that one API server attaches to new events. It is never renewed.
type eventLease struct {
	mutex     sync.Mutex
	id        clientv3.LeaseID
	uses      int
	replaceAt time.Duration
}

func (l *eventLease) get(ctx context.Context, client *kubernetes.Client, ttl time.Duration) (clientv3.LeaseID, error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.uses >= eventsPerLease || now() >= l.replaceAt {
		response, err := client.Grant(ctx, int64(math.Ceil(ttl.Seconds())))
		if err != nil {
			return clientv3.NoLease, err
		}
		l.id, l.uses, l.replaceAt = response.ID, 0, now()+ttl/2
	}
	l.uses++
	return l.id, nil
}
