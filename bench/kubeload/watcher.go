package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

const (
	progressInterval = 100 * time.Millisecond
	// catchUpTimeout is how long a watcher may take to receive the last events after the load ends.
	catchUpTimeout = 30 * time.Second
)

// revisionLog is a list of revisions that is safe for concurrent use.
type revisionLog struct {
	mutex     sync.Mutex
	revisions []int64
}

func (l *revisionLog) add(revision int64) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.revisions = append(l.revisions, revision)
}

func (l *revisionLog) snapshot() []int64 {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.revisions
}

// watcher watches a resource like an API server's cache does, and checks the events. It relies on
// each write changing a single key.
type watcher struct {
	resource *resource
	client   *kubernetes.Client
	after    int64                    // the watch starts after this revision
	onPut    func(sent time.Duration) // called for each put event
	received revisionLog              // in ascending order
	reached  atomic.Int64             // the revision of the last event or progress notification
	// lastProgressTick is when progress was last requested, in units of progressInterval.
	lastProgressTick atomic.Int64
}

// start watches until ctx is canceled. It calls fail if the watch breaks or an event is wrong.
func (w *watcher) start(ctx context.Context, fail func(error)) {
	w.reached.Store(w.after)
	open := func() clientv3.WatchChan {
		return w.client.Watch(clientv3.WithRequireLeader(ctx), w.resource.prefix,
			clientv3.WithPrefix(), clientv3.WithRev(w.reached.Load()+1), clientv3.WithPrevKV(),
			clientv3.WithProgressNotify())
	}
	responses := open()
	go func() {
		err := w.receive(responses)
		// A member cancels its watches if it has no leader for some time.
		for isTemporary(err) && sleep(ctx, retryInterval) {
			err = w.receive(open())
		}
		if ctx.Err() == nil {
			fail(fmt.Errorf("watch of %s: %w", w.resource.prefix, err))
		}
	}()
}

func (w *watcher) receive(responses clientv3.WatchChan) error {
	for response := range responses {
		if err := w.handle(response); err != nil {
			return err
		}
	}
	return errors.New("closed unexpectedly")
}

func (w *watcher) handle(response clientv3.WatchResponse) error {
	for _, event := range response.Events {
		revision := event.Kv.ModRevision
		if revision <= w.reached.Load() {
			return fmt.Errorf("event %d is repeated or out of order", revision)
		}
		if !event.IsCreate() && !w.resource.isIntact(event.PrevKv) {
			return fmt.Errorf("event %d lacks the previous value", revision)
		}
		if event.Type == clientv3.EventTypePut {
			if !w.resource.isIntact(event.Kv) {
				return fmt.Errorf("event %d lacks the value", revision)
			}
			w.onPut(sentAt(event.Kv.Value))
		}
		w.received.add(revision)
		w.reached.Store(revision)
	}
	if response.IsProgressNotify() {
		w.reached.Store(max(w.reached.Load(), response.Header.Revision))
	}
	return response.Err()
}

// waitFor waits until the watch reaches a revision. All waiters share the progress requests.
func (w *watcher) waitFor(ctx context.Context, revision int64) error {
	for w.reached.Load() < revision {
		if ctx.Err() != nil {
			return fmt.Errorf("watch of %s did not reach revision %d: %w",
				w.resource.prefix, revision, context.Cause(ctx))
		}
		if tick := int64(now() / progressInterval); w.lastProgressTick.Swap(tick) != tick {
			// If this request fails, the next tick repeats it.
			_ = w.client.RequestProgress(clientv3.WithRequireLeader(ctx))
		}
		time.Sleep(progressInterval / 10)
	}
	return nil
}

// catchUp waits until the watch has passed all acknowledged writes.
func (w *watcher) catchUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	last := w.after
	for _, revision := range w.resource.acknowledged.snapshot() {
		last = max(last, revision)
	}
	return w.waitFor(ctx, last)
}

// checkComplete returns an error if the watch has passed an acknowledged write without its event.
func (w *watcher) checkComplete() error {
	reached := w.reached.Load()
	received := w.received.snapshot()
	for _, revision := range w.resource.acknowledged.snapshot() {
		_, found := slices.BinarySearch(received, revision)
		if !found && w.after < revision && revision <= reached {
			return fmt.Errorf("watch of %s missed event %d", w.resource.prefix, revision)
		}
	}
	return nil
}
