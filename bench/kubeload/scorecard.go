package main

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

const (
	writeLimit = time.Second // for 99% of the writes
	watchLimit = 3 * time.Second
	// fullRunSeconds is the duration for which the limits are defined.
	fullRunSeconds = 360
	// failoverWindow covers an election with one split vote, and the backlog that it causes.
	failoverWindow = 5 * time.Second
)

// scorecard records a profile's latencies, and fails the run as soon as it can no longer pass.
type scorecard struct {
	started  time.Duration
	killedAt atomic.Int64 // a time.Duration, or 0 before the leader is killed
	fail     func(error)
	// failoverWeight is the weight of a write during the failover. An election takes equally long
	// in a short run, where it would otherwise delay more than 1% of the writes at any load.
	failoverWeight float64

	writes, gets, lists, events, rereads, sendDelays histogram

	mutex           sync.Mutex
	slowWriteBudget float64
	writeCount      int
	bySecond        []*histogram // write latencies, by the second in which the writes were due
}

func newScorecard(spec profileSpec, fail func(error)) *scorecard {
	s := &scorecard{fail: fail, failoverWeight: min(1, spec.Seconds/fullRunSeconds)}
	seconds := spec.Seconds
	if spec.KillLeader {
		window := min(failoverWindow.Seconds(), seconds*(1-killAt/intervals))
		seconds -= window * (1 - s.failoverWeight)
	}
	for _, r := range spec.Resources {
		s.slowWriteBudget += r.Rate * seconds / 100
	}
	return s
}

// failoverEnd returns the end of the failover window, and whether a request overlaps the window.
func (s *scorecard) failoverEnd(from, to time.Duration) (time.Duration, bool) {
	killedAt := time.Duration(s.killedAt.Load())
	end := killedAt + failoverWindow
	return end, killedAt != 0 && from < end && to > killedAt
}

func (s *scorecard) addWrite(due, done time.Duration) {
	weight := 1.0
	if _, overlaps := s.failoverEnd(due, done); overlaps {
		weight = s.failoverWeight
	}
	s.writes.addWeighted(done-due, weight)
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.writeCount++
	second := int((due - s.started) / time.Second)
	for len(s.bySecond) <= second {
		s.bySecond = append(s.bySecond, new(histogram))
	}
	s.bySecond[second].add(done - due)
	if done-due >= writeLimit {
		if s.slowWriteBudget -= weight; s.slowWriteBudget < 0 {
			s.fail(fmt.Errorf("more than 1%% of the writes took at least %v", writeLimit))
		}
	}
}

func (s *scorecard) addEvent(sent, received time.Duration) {
	s.events.add(received - sent)
	s.checkWatchDelay("an event", sent, received)
}

func (s *scorecard) addList(due, done time.Duration) {
	s.lists.add(done - due)
	s.checkWatchDelay("a consistent list", due, done)
}

// checkWatchDelay applies the limit to every single delay, not counting the failover.
func (s *scorecard) checkWatchDelay(what string, from, to time.Duration) {
	limit := watchLimit
	if end, overlaps := s.failoverEnd(from, to); overlaps {
		limit += min(end-from, failoverWindow)
	}
	if to-from >= limit {
		s.fail(fmt.Errorf("%s was delayed by %.1f s", what, (to - from).Seconds()))
	}
}

func (s *scorecard) result() result {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	values := s.writes.metrics()
	values["run_seconds"] = (now() - s.started).Seconds()
	values["rate"] = float64(s.writeCount) / values["run_seconds"]
	values["read_p99_ms"] = s.gets.percentileMs(99)
	values["list_p99_ms"] = s.lists.percentileMs(99)
	values["watch_p99_ms"] = s.events.percentileMs(99)
	values["watch_max_ms"] = s.events.percentileMs(100)
	values["reread_seconds"] = s.rereads.percentileMs(100) / 1e3
	values["late_p99_ms"] = s.sendDelays.percentileMs(99)
	for second, latencies := range s.bySecond {
		if p99 := latencies.percentileMs(99); p99 > values["worst_second_ms"] {
			values["worst_second_ms"], values["worst_second"] = p99, float64(second)
		}
	}
	return result{Operations: s.writeCount, Metrics: values}
}
