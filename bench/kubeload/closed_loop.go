package main

// The commands in this file send one kind of request as fast as the server responds.

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

const (
	apiServerCount = 3
	writesInFlight = 100
	smallPageKeys  = 500
)

// runParallel calls task with each number below total. It returns at the first error.
func runParallel(workers, total int, task func(worker, number int) error) error {
	var started atomic.Int64
	outcomes := make(chan error, workers)
	for worker := range workers {
		go func() {
			var err error
			for n := int(started.Add(1)); n <= total && err == nil; n = int(started.Add(1)) {
				err = task(worker, n-1)
			}
			outcomes <- err
		}()
	}
	for range workers {
		if err := <-outcomes; err != nil {
			return err
		}
	}
	return nil
}

// closedLoop is a measurement with one resource, and one connection per API server.
type closedLoop struct {
	options
	pods      *resource
	clients   []*kubernetes.Client
	started   time.Duration
	latencies histogram
}

func newClosedLoop(opts options) *closedLoop {
	// With the size in the prefix, you can run different workloads against the same member.
	name := fmt.Sprintf("pods-%d", opts.valueBytes)
	loop := &closedLoop{options: opts, pods: newResource(name, opts.valueBytes)}
	for i := range apiServerCount {
		loop.clients = append(loop.clients, connect(opts.endpoints[i%len(opts.endpoints)]))
	}
	return loop
}

func (l *closedLoop) measure(workers, total int, request func(*kubernetes.Client) error) error {
	l.finishSetup()
	l.started = now()
	return runParallel(workers, total, func(worker, _ int) error {
		sent := now()
		err := request(l.clients[worker%len(l.clients)])
		l.latencies.add(now() - sent)
		return err
	})
}

func (l *closedLoop) result(operations int) result {
	values := l.latencies.metrics()
	values["rate"] = float64(operations) / (now() - l.started).Seconds()
	return result{Operations: operations, Metrics: values}
}

func (l *closedLoop) put(ctx context.Context, client *kubernetes.Client, obj *object) error {
	succeeded, err := l.pods.put(ctx, client, obj, clientv3.NoLease)
	if err == nil && !succeeded {
		return fmt.Errorf("%w: unexpected conflict on %s", errWrongResponse, obj.key)
	}
	return err
}

func runFill(ctx context.Context, opts options) (result, error) {
	loop := newClosedLoop(opts)
	return result{}, loop.pods.fill(ctx, loop.clients[0], opts.keys)
}

func runCreate(ctx context.Context, opts options) (result, error) {
	loop := newClosedLoop(opts)
	err := loop.measure(writesInFlight, opts.total, func(client *kubernetes.Client) error {
		obj := loop.pods.newObject()
		return loop.put(ctx, client, &obj)
	})
	return loop.result(opts.total), err
}

func (l *closedLoop) prepareUpdates(ctx context.Context, delays *histogram) ([]*watcher, error) {
	if err := l.pods.fill(ctx, l.clients[0], l.keys); err != nil {
		return nil, err
	}
	revision, err := l.pods.currentRevision(ctx, l.clients[0])
	if err != nil {
		return nil, err
	}
	var watchers []*watcher
	onPut := func(sent time.Duration) { delays.add(now() - sent) }
	for _, client := range l.clients {
		w := &watcher{resource: l.pods, client: client, after: revision, onPut: onPut}
		w.start(ctx, func(err error) { log.Fatal(err) })
		watchers = append(watchers, w)
	}
	return watchers, l.pods.loadObjects(ctx, l.clients[0])
}

// runUpdate measures until every watcher has received the last event.
func runUpdate(ctx context.Context, opts options) (result, error) {
	loop := newClosedLoop(opts)
	var delays histogram
	watchers, err := loop.prepareUpdates(ctx, &delays)
	if err != nil {
		return result{}, err
	}
	err = loop.measure(writesInFlight, opts.total, func(client *kubernetes.Client) error {
		obj := <-loop.pods.idle
		defer func() { loop.pods.idle <- obj }()
		return loop.put(ctx, client, &obj)
	})
	for _, w := range watchers {
		err = cmp.Or(err, w.catchUp(ctx), w.checkComplete())
	}
	outcome := loop.result(opts.total)
	outcome.Metrics["watch_p99_ms"] = delays.percentileMs(99)
	return outcome, err
}

func runList(ctx context.Context, opts options) (result, error) {
	return measureLists(ctx, opts, func(r *resource, client *kubernetes.Client) (listing, error) {
		return r.listPages(ctx, client, smallPageKeys)
	})
}

func runStream(ctx context.Context, opts options) (result, error) {
	return measureLists(ctx, opts, func(r *resource, client *kubernetes.Client) (listing, error) {
		return r.listStream(ctx, client)
	})
}

// measureLists counts each object as an operation. The latencies are those of whole lists.
func measureLists(
	ctx context.Context, opts options, list func(*resource, *kubernetes.Client) (listing, error),
) (result, error) {
	loop := newClosedLoop(opts)
	if err := loop.pods.fill(ctx, loop.clients[0], opts.keys); err != nil {
		return result{}, err
	}
	count, err := loop.clients[0].Count(ctx, loop.pods.prefix, kubernetes.CountOptions{})
	if err != nil {
		return result{}, err
	}
	lists := apiServerCount * opts.total
	err = loop.measure(apiServerCount, lists, func(client *kubernetes.Client) error {
		listed, err := list(loop.pods, client)
		if err == nil && listed.count != count {
			return fmt.Errorf("%w: listed %d of %d keys", errWrongResponse, listed.count, count)
		}
		return err
	})
	return loop.result(lists * int(count)), err
}
