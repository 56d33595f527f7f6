package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	statusInterval = 200 * time.Millisecond
	mebibyte       = 1 << 20
	// growthSlackMiB covers the noise in small runs.
	growthSlackMiB = 4
)

// sizeSeries has a database's size in MiB at the start of a run, and at the end of each interval.
type sizeSeries [intervals + 1]float64

// lastGrowth returns the growth during the last interval.
func (s sizeSeries) lastGrowth() float64 { return s[intervals] - s[intervals-1] }

// monitor follows the cluster's elections, and the size of the database.
type monitor struct {
	members []pb.MaintenanceClient

	mutex            sync.Mutex
	leader           int // an index into members
	term             uint64
	elections        int
	plannedElections int
	allocated, inUse sizeSeries
}

func newMonitor(endpoints []string) *monitor {
	m := &monitor{}
	for _, endpoint := range endpoints {
		m.members = append(m.members, pb.NewMaintenanceClient(connect(endpoint).ActiveConnection()))
	}
	return m
}

func (m *monitor) watchElections(ctx context.Context, fail func(error)) {
	for running := true; running; running = sleep(ctx, statusInterval) {
		for i, member := range m.members {
			status, err := member.Status(ctx, &pb.StatusRequest{})
			if err != nil || status.Leader != status.Header.MemberId {
				continue
			}
			if err := m.observeLeader(i, status.RaftTerm); err != nil {
				fail(err)
			}
		}
	}
}

// observeLeader counts only terms that have a leader, so a split vote is part of one election.
func (m *monitor) observeLeader(member int, term uint64) error {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	if term > m.term {
		if m.term != 0 {
			m.elections++
		}
		m.leader, m.term = member, term
	}
	if m.elections > m.plannedElections {
		return fmt.Errorf("unplanned election in term %d", term)
	}
	return nil
}

// expectElection permits one election, and returns the current leader.
func (m *monitor) expectElection() int {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	m.plannedElections++
	return m.leader
}

// recordSize asks the last member, because the first one starts as the leader and is killed.
func (m *monitor) recordSize(ctx context.Context, interval int) error {
	status, err := m.members[len(m.members)-1].Status(ctx, &pb.StatusRequest{})
	m.mutex.Lock()
	defer m.mutex.Unlock()
	m.allocated[interval] = float64(status.GetDbSize()) / mebibyte
	m.inUse[interval] = float64(status.GetDbSizeInUse()) / mebibyte
	return err
}

func (m *monitor) verify() error {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	if m.elections < m.plannedElections {
		return errors.New("the planned election did not take place")
	}
	return checkGrowth(m.allocated, m.inUse)
}

// checkGrowth compares the last interval with the first two, in which no history is discarded. It
// also checks the space in use, because free space from an earlier run could hide a leak.
func checkGrowth(allocated, inUse sizeSeries) error {
	perInterval := max(0, inUse[2]-inUse[0]) / 2
	if max(allocated.lastGrowth(), inUse.lastGrowth()) > perInterval/3+growthSlackMiB {
		return fmt.Errorf("the database keeps growing: %.0f MiB, with %.0f in use", allocated, inUse)
	}
	return nil
}

func (m *monitor) addMetrics(values metrics) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	values["elections"] = float64(m.elections)
	if m.allocated[intervals] > 0 {
		values["in_use_mib"] = m.inUse[intervals]
		values["last_growth_mib"] = max(m.allocated.lastGrowth(), m.inUse.lastGrowth())
	}
}
