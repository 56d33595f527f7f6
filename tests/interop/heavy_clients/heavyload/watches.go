package main

import (
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// largeEvents is the number of values of 1 MB that each slow or paused reader has to receive.
const largeEvents = 6

// watch returns once the member has confirmed the watch.
func watch(c context.Context, w clientv3.Watcher, key string, options ...clientv3.OpOption) clientv3.WatchChan {
	responses := w.Watch(c, key, append(options, clientv3.WithCreatedNotify())...)
	require(receive(responses).Created, "the watch on %s was not created", key)
	return responses
}

func receive(responses clientv3.WatchChan) clientv3.WatchResponse {
	response, open := <-responses
	require(open && response.Err() == nil, "a watch ended: %v %s", response.Err(), response.CancelReason)
	return response
}

func requireEvent(responses clientv3.WatchChan) {
	count := len(receive(responses).Events)
	require(count == 1, "expected one event, got %d", count)
}

func openManyStreams(client *clientv3.Client) {
	notifyAll(client, func() clientv3.Watcher { return clientv3.NewWatcher(client) })
}

func createManyWatches(client *clientv3.Client) {
	notifyAll(client, func() clientv3.Watcher { return client })
}

func notifyAll(client *clientv3.Client, getWatcher func() clientv3.Watcher) {
	watches := make([]clientv3.WatchChan, *size)
	inParallel(*size, 200, func(n int) { watches[n] = watch(ctx, getWatcher(), "key") })
	must(client.Put(ctx, "key", "value"))
	for _, responses := range watches {
		requireEvent(responses)
	}
}

// cancelWatches alternates between the two ways to end a watch: with a cancel request on a shared
// stream, and by resetting the watch's own stream, as jetcd does.
func cancelWatches(client *clientv3.Client) {
	survivor := watch(ctx, client, "key")
	inParallel(*size, 200, func(n int) {
		call, cancel := context.WithCancel(ctx)
		defer cancel()
		if n%2 == 0 {
			watch(call, client, "key")
		} else {
			openRawWatch(call, client)
		}
	})
	must(client.Put(ctx, "key", "value"))
	requireEvent(survivor)
}

// openRawWatch bypasses clientv3.Watcher, which reads its stream even if the program does not.
func openRawWatch(call context.Context, client *clientv3.Client) pb.Watch_WatchClient {
	stream := must(pb.NewWatchClient(client.ActiveConnection()).Watch(call))
	create := &pb.WatchCreateRequest{Key: []byte("large/"), RangeEnd: []byte("large0")}
	check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	response := must(stream.Recv())
	require(response.Created && !response.Canceled, "a watch was refused: %s", response.CancelReason)
	return stream
}

func putLargeValues(client *clientv3.Client) {
	for n := range largeEvents {
		must(client.Put(ctx, fmt.Sprint("large/", n), largeValue()))
	}
}

func readLargeEvents(stream pb.Watch_WatchClient, interval time.Duration) {
	for received := 0; received < largeEvents; time.Sleep(interval) {
		response := must(stream.Recv())
		require(!response.Canceled, "a watch ended: %s", response.CancelReason)
		received += len(response.Events)
	}
}

// pauseReaders stops reading some streams of a connection that stays in use.
func pauseReaders(client *clientv3.Client) {
	streams := make([]pb.Watch_WatchClient, *size)
	allAtOnce(*size, func(n int) { streams[n] = openRawWatch(ctx, client) })
	putLargeValues(client)
	for end := time.Now().Add(*hold); time.Now().Before(end); time.Sleep(time.Second) {
		must(client.Get(ctx, "key"))
	}
	allAtOnce(*size, func(n int) { readLargeEvents(streams[n], 0) })
}

// readSlowly reads two messages per second on each of many connections.
func readSlowly(client *clientv3.Client) {
	streams := make([]pb.Watch_WatchClient, *size)
	allAtOnce(*size, func(n int) { streams[n] = openRawWatch(ctx, connect()) })
	go putLargeValues(client)
	allAtOnce(*size, func(n int) { readLargeEvents(streams[n], time.Second/2) })
}
