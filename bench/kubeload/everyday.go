package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/client/v3/kubernetes"
)

// randomTimes returns count ascending times within duration. They are like those of a Poisson
// process, but each run has the same number.
func randomTimes(count int, duration time.Duration) []time.Duration {
	times := make([]time.Duration, count)
	for i := range times {
		times[i] = rand.N(duration)
	}
	slices.Sort(times)
	return times
}

// runEveryday does not wait for a response before it sends the next update. So a latency can start
// when its request is sent, and excludes the error of Go's timers, which is up to a millisecond.
func runEveryday(ctx context.Context, opts options) (result, error) {
	loop := newClosedLoop(opts)
	var delays, reads histogram
	watchers, err := loop.prepareUpdates(ctx, &delays)
	if err != nil {
		return result{}, err
	}
	loop.finishSetup()
	started := now()
	var requests sync.WaitGroup
	for n, due := range randomTimes(opts.total, opts.duration) {
		time.Sleep(started + due - now())
		requests.Go(func() {
			if err := loop.updateAndGet(ctx, loop.clients[n%len(loop.clients)], &reads); err != nil {
				log.Fatal(err)
			}
		})
	}
	requests.Wait()
	time.Sleep(started + opts.duration - now())
	for _, w := range watchers {
		err = cmp.Or(err, w.catchUp(ctx), w.checkComplete())
	}
	values := metrics{}
	if opts.total > 0 {
		values = loop.latencies.metrics()
		values["read_p50_ms"] = reads.percentileMs(50)
		values["watch_p99_ms"] = delays.percentileMs(99)
	}
	return result{Operations: opts.total, Metrics: values}, err
}

func (l *closedLoop) updateAndGet(ctx context.Context, client *kubernetes.Client, reads *histogram) error {
	obj := <-l.pods.idle
	defer func() { l.pods.idle <- obj }()
	sent := now()
	if err := l.put(ctx, client, &obj); err != nil {
		return err
	}
	updated := now()
	l.latencies.add(updated - sent)
	response, err := client.Get(ctx, obj.key, kubernetes.GetOptions{})
	reads.add(now() - updated)
	if err == nil && response.KV.GetModRevision() != obj.revision {
		return fmt.Errorf("%w: stale read of %s", errWrongResponse, obj.key)
	}
	return err
}
