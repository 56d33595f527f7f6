package main

import (
	"cmp"
	"context"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// expectError checks that err contains want, or that it is nil if want is empty.
func expectError(t *testing.T, err error, want string) {
	t.Helper()
	if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want %q", err, want)
	}
}

func TestWatcherNeedsEveryEventOnce(t *testing.T) {
	value := make([]byte, 8)
	deliver := func(previous []byte, revisions ...int64) error {
		r := &resource{values: valuePool{value}}
		r.acknowledged.revisions = []int64{2, 7, 4, 5}
		w := &watcher{resource: r, after: 2, onPut: func(time.Duration) {}}
		var response clientv3.WatchResponse
		for _, revision := range revisions {
			response.Events = append(response.Events, &clientv3.Event{
				Kv:     &mvccpb.KeyValue{ModRevision: revision, Value: value},
				PrevKv: &mvccpb.KeyValue{Value: previous},
			})
		}
		progress := clientv3.WatchResponse{Header: &pb.ResponseHeader{Revision: 7}}
		return cmp.Or(w.handle(response), w.handle(progress), w.checkComplete())
	}
	expectError(t, deliver(value, 4, 5, 7), "")
	expectError(t, deliver(value, 4, 7), "missed event 5")
	expectError(t, deliver(value, 4, 5), "missed event 7")
	expectError(t, deliver(value, 4, 5, 5, 7), "repeated")
	expectError(t, deliver(value, 5, 4, 7), "out of order")
	expectError(t, deliver(nil, 4, 5, 7), "previous value")
}

// score returns the result of a run with 100 writes per second, whose leader is killed after 20 s.
func score(seconds float64, record func(*scorecard)) (err error) {
	spec := profileSpec{Seconds: seconds, KillLeader: true, Resources: []resourceSpec{{Rate: 100}}}
	s := newScorecard(spec, func(cause error) { err = cause })
	s.killedAt.Store(int64(20 * time.Second))
	record(s)
	return err
}

func TestOnePercentOfWritesMayBeSlow(t *testing.T) {
	slowWrites := func(count int, due time.Duration) func(*scorecard) {
		return func(s *scorecard) {
			for range count {
				s.addWrite(due, due+time.Second)
			}
		}
	}
	expectError(t, score(360, slowWrites(360, 0)), "")
	expectError(t, score(360, slowWrites(361, 0)), "1%")
	expectError(t, score(360, slowWrites(361, 21*time.Second)), "1%")
	expectError(t, score(36, slowWrites(300, 21*time.Second)), "")
	expectError(t, score(36, slowWrites(361, 21*time.Second)), "1%")
	expectError(t, score(36, slowWrites(37, 26*time.Second)), "1%")
}

func TestWatchDelayExcludesOnlyTheFailover(t *testing.T) {
	delay := func(from, to time.Duration) error {
		return score(360, func(s *scorecard) { s.addEvent(from*time.Second, to*time.Second) })
	}
	expectError(t, delay(1, 3), "")
	expectError(t, delay(1, 4), "delayed")
	expectError(t, delay(20, 27), "")
	expectError(t, delay(20, 28), "delayed")
	expectError(t, delay(30, 33), "delayed")
	expectError(t, score(360, func(s *scorecard) { s.addList(0, watchLimit) }), "consistent list")
}

func TestOnlyThePlannedElectionIsAllowed(t *testing.T) {
	m := &monitor{}
	expectError(t, m.observeLeader(0, 2), "")
	m.expectElection()
	expectError(t, m.verify(), "did not take place")
	expectError(t, cmp.Or(m.observeLeader(1, 4), m.observeLeader(0, 2), m.verify()), "")
	expectError(t, m.observeLeader(1, 5), "unplanned")
}

func TestDatabaseMustStopGrowing(t *testing.T) {
	steady, growing := sizeSeries{100, 200, 300, 310, 315}, sizeSeries{100, 200, 300, 350, 400}
	expectError(t, checkGrowth(steady, steady), "")
	expectError(t, checkGrowth(growing, steady), "keeps growing")
	expectError(t, checkGrowth(sizeSeries{900, 900, 900, 900, 900}, growing), "keeps growing")
}

func TestStalledRequestsDoNotDelayTheSchedule(t *testing.T) {
	run := &profileRun{profileSpec: profileSpec{Seconds: 0.02}, score: &scorecard{}, started: now()}
	lastSent := make(chan struct{})
	run.sendAtRate(context.Background(), 1000, func(n int, due time.Duration) error {
		if offset := due - run.started; offset.Round(time.Microsecond) != time.Duration(n)*time.Millisecond {
			t.Errorf("request %d is due after %v", n, offset)
		}
		if n == 19 {
			close(lastSent)
		}
		<-lastSent
		return nil
	})
}
