package main

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	retryInterval = 100 * time.Millisecond
	// maxInFlight limits the requests of one kind, as kube-apiserver's default limits do. Without
	// it, a short stall starts so many goroutines that the generator never recovers.
	maxInFlight = 600 * apiServerCount
)

// sleep returns false if ctx is canceled before the time is up.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}

// retry repeats a request while the cluster is unavailable or overloaded, like a controller would.
func retry(ctx context.Context, request func() error) error {
	for {
		if err := request(); err == nil || !isTemporary(err) || !sleep(ctx, retryInterval) {
			return err
		}
	}
}

func isTemporary(err error) bool {
	if etcdError, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return etcdError.Code() == codes.Unavailable || errors.Is(err, rpctypes.ErrTooManyRequests)
	}
	// etcd reports some of Raft's errors, such as a dropped proposal, with the code Unknown.
	grpcStatus, ok := status.FromError(err)
	return ok && (grpcStatus.Code() == codes.Unavailable || grpcStatus.Code() == codes.Unknown)
}

// sendAtRate calls send at fixed times, and returns when all calls have returned. A call that has to
// wait for maxInFlight keeps its due time, so the wait counts as latency.
func (run *profileRun) sendAtRate(ctx context.Context, rate float64, send func(n int, due time.Duration) error) {
	due := func(n int) time.Duration { return run.started + time.Duration(float64(n)/rate*1e9) }
	// Workers are reused, because growing a new goroutine's stack for each gRPC call is expensive.
	jobs := make(chan int)
	work := func(n int) {
		for open := true; open; n, open = <-jobs {
			if err := send(n, due(n)); err != nil {
				run.fail(err)
			}
		}
	}
	var workers sync.WaitGroup
	for n, workerCount := 0, 0; n < int(rate*run.Seconds) && ctx.Err() == nil; n++ {
		if wait := due(n) - now(); wait > 0 {
			time.Sleep(max(wait, time.Millisecond))
		}
		run.score.sendDelays.add(now() - due(n))
		select {
		case jobs <- n:
		default:
			if workerCount < maxInFlight {
				workerCount++
				workers.Go(func() { work(n) })
			} else {
				jobs <- n
			}
		}
	}
	close(jobs)
	workers.Wait()
}
