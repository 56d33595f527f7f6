package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/v3/kubernetes"
)

// cache sends the reads of one API server for one resource. Unlike a real cache, it keeps no objects.
type cache struct {
	run      *profileRun
	resource *resource
	client   *kubernetes.Client
	current  atomic.Pointer[activeWatch] // nil while the API server restarts
	watchers []*watcher                  // includes the stopped ones
}

type activeWatch struct {
	*watcher
	ctx  context.Context
	stop context.CancelFunc
}

func (c *cache) watch(ctx context.Context, after int64) {
	started := now()
	w := &watcher{resource: c.resource, client: c.client, after: after}
	w.onPut = func(sent time.Duration) { c.run.score.addEvent(max(sent, started), now()) }
	ctx, stop := context.WithCancel(ctx)
	w.start(ctx, c.run.fail)
	c.watchers = append(c.watchers, w)
	c.current.Store(&activeWatch{w, ctx, stop})
}

// restart drops the watch, reads all objects with RangeStream, and watches from that revision.
func (c *cache) restart(ctx context.Context) error {
	if watch := c.current.Swap(nil); watch != nil {
		watch.stop()
	}
	started := now()
	listed, err := c.resource.listStream(ctx, c.client)
	if err == nil {
		c.run.score.rereads.add(now() - started)
		c.watch(ctx, listed.revision)
	}
	return err
}

// reread reads all objects in pages, as an API server does to check its cache.
func (c *cache) reread(ctx context.Context) error {
	started := now()
	_, err := c.resource.listPages(ctx, c.client, largePageKeys)
	c.run.score.rereads.add(now() - started)
	return err
}

func (c *cache) count(ctx context.Context) error {
	_, err := c.client.Count(ctx, c.resource.prefix, kubernetes.CountOptions{})
	return err
}

// get reads an object, and checks that the response includes the last acknowledged write.
func (c *cache) get(ctx context.Context, due time.Duration) error {
	obj := <-c.resource.idle
	defer func() {
		c.resource.idle <- obj
		c.run.score.gets.add(now() - due)
	}()
	return retry(ctx, func() error {
		response, err := c.client.Get(ctx, obj.key, kubernetes.GetOptions{})
		if err == nil && response.KV.GetModRevision() < obj.revision {
			return fmt.Errorf("%w: stale read of %s", errWrongResponse, obj.key)
		}
		return err
	})
}

// listConsistently waits until the cache is up to date, and could therefore serve a list.
func (c *cache) listConsistently(ctx context.Context, due time.Duration) error {
	return retry(ctx, func() error {
		revision, err := c.resource.currentRevision(ctx, c.client)
		watch := c.current.Load()
		// waitFor only fails if the API server restarts or the run ends.
		if err == nil && watch != nil && watch.waitFor(watch.ctx, revision) == nil {
			c.run.score.addList(due, now())
		}
		return err
	})
}

// verify checks that the watches have delivered every acknowledged write.
func (c *cache) verify(ctx context.Context) error {
	if watch := c.current.Load(); watch != nil {
		if err := watch.catchUp(ctx); err != nil {
			return err
		}
	}
	for _, w := range c.watchers {
		if err := w.checkComplete(); err != nil {
			return err
		}
	}
	return nil
}
