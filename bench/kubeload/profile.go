package main

// A profile imitates a whole control plane at fixed rates. This file has the setup and the timeline.

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"runtime"
	"sync"
	"time"

	"go.etcd.io/etcd/client/v3/kubernetes"
)

const (
	// intervals is the number of compaction intervals in a run. Each but the last has one cache
	// check per API server, and ends with a compaction.
	intervals = 4
	// These times are measured in intervals.
	restartAt = 1.3
	killAt    = 2.3
	// drainTimeout is how long the work that is in progress at the end of a run may take.
	drainTimeout = time.Minute
)

// profileSpec is the value of -spec. ../kubernetes_profiles.py defines the profiles.
type profileSpec struct {
	Seconds    float64        `json:"seconds"`
	Rereads    bool           `json:"rereads"`
	KillLeader bool           `json:"kill_leader"`
	Resources  []resourceSpec `json:"resources"`
}

type resourceSpec struct {
	Name       string  `json:"name"` // "pods" and "events" have their own write patterns
	Objects    int     `json:"objects"`
	ValueBytes int     `json:"value_bytes"`
	Rate       float64 `json:"rate"` // writes per second
}

// profileResource is a resource together with each API server's connection for it.
type profileResource struct {
	resourceSpec
	*resource
	caches [apiServerCount]*cache
}

// isCached reports whether API servers watch the resource. By default, they do not watch events.
func (r *profileResource) isCached() bool { return r.Name != "events" }

type profileRun struct {
	profileSpec
	endpoints  []string
	admin      *kubernetes.Client
	resources  []*profileResource
	started    time.Duration
	fail       context.CancelCauseFunc // ends the run
	tasks      sync.WaitGroup
	score      *scorecard
	monitor    *monitor
	compactor  compactor
	eventLease [apiServerCount]eventLease
}

func runProfile(ctx context.Context, opts options) (result, error) {
	run := &profileRun{endpoints: opts.endpoints, admin: connect(opts.endpoints...)}
	if err := json.Unmarshal([]byte(opts.spec), &run.profileSpec); err != nil {
		return result{}, fmt.Errorf("invalid -spec: %w", err)
	}
	ctx, run.fail = context.WithCancelCause(ctx)
	if err := run.prepare(ctx); err != nil {
		return result{}, err
	}
	// Leave half of the cores to the servers. Otherwise, the generator's threads compete with them,
	// and spend CPU time on waking each other.
	runtime.GOMAXPROCS(max(1, runtime.NumCPU()/2))
	opts.finishSetup()
	run.started = now()
	run.score.started = run.started
	time.AfterFunc(intervals*run.interval()+drainTimeout, func() {
		run.fail(fmt.Errorf("requests were still pending %v after the end", drainTimeout))
	})
	go run.monitor.watchElections(ctx, run.fail)
	run.startTraffic(ctx)
	run.scheduleMaintenance(ctx)
	run.tasks.Wait()
	outcome := run.score.result()
	if err := cmp.Or(context.Cause(ctx), run.verify(ctx)); err != nil {
		outcome.Failure = err.Error()
	}
	run.monitor.addMetrics(outcome.Metrics)
	return outcome, nil
}

func (run *profileRun) interval() time.Duration {
	return time.Duration(run.Seconds * float64(time.Second) / intervals)
}

// prepare creates the objects that are missing, removes what earlier runs left behind, and starts
// the watches.
func (run *profileRun) prepare(ctx context.Context) error {
	run.score = newScorecard(run.profileSpec, run.fail)
	run.monitor = newMonitor(run.endpoints)
	for _, spec := range run.Resources {
		r := &profileResource{resourceSpec: spec, resource: newResource(spec.Name, spec.ValueBytes)}
		run.resources = append(run.resources, r)
		err := r.fill(ctx, run.admin, r.Objects)
		if err == nil && r.isCached() && r.Rate > 0 {
			err = r.loadObjects(ctx, run.admin)
		}
		if err != nil {
			return err
		}
	}
	if err := run.compactor.reset(ctx, run.admin); err != nil {
		return err
	}
	for server := range apiServerCount {
		watchCompactions(ctx, connect(run.endpoints...))
		for _, r := range run.resources {
			r.caches[server] = &cache{run: run, resource: r.resource, client: connect(run.endpoints...)}
			if r.isCached() {
				r.caches[server].watch(ctx, run.compactor.revision)
			}
		}
	}
	return nil
}

// at runs a task after a number of intervals. If the task fails, so does the run.
func (run *profileRun) at(ctx context.Context, when float64, name string, task func(context.Context) error) {
	run.tasks.Go(func() {
		if sleep(ctx, run.started+time.Duration(when*float64(run.interval()))-now()) {
			if err := retry(ctx, func() error { return task(ctx) }); err != nil {
				run.fail(fmt.Errorf("%s: %w", name, err))
			}
		}
	})
}

func (run *profileRun) scheduleMaintenance(ctx context.Context) {
	for i := range intervals + 1 {
		run.at(ctx, float64(i), "compaction", func(ctx context.Context) error {
			if err := run.monitor.recordSize(ctx, i); err != nil || i == 0 || i == intervals {
				return err
			}
			return run.compactor.compact(ctx, run.admin)
		})
	}
	if run.KillLeader {
		run.at(ctx, killAt, "killing the leader", run.killLeader)
	}
	for _, r := range run.resources {
		run.scheduleFullReads(ctx, r)
	}
}

func (run *profileRun) scheduleFullReads(ctx context.Context, r *profileResource) {
	for slot := range (intervals - 1) * apiServerCount {
		when, c := (float64(slot)+0.5)/apiServerCount, r.caches[slot%apiServerCount]
		if !r.isCached() {
			run.at(ctx, when, "counting "+r.Name, c.count)
		} else if run.Rereads {
			run.at(ctx, when, "cache check of "+r.Name, c.reread)
		}
	}
	if r.isCached() && run.Rereads {
		run.at(ctx, restartAt, "API server restart", r.caches[0].restart)
	}
}

// killLeader asks the parent process to kill the leader, and to start it again.
func (run *profileRun) killLeader(context.Context) error {
	run.score.killedAt.Store(int64(now()))
	printJSON(map[string]int{"kill": run.monitor.expectElection()})
	return nil
}

// verify makes the checks that are only possible at the end.
func (run *profileRun) verify(ctx context.Context) error {
	for _, r := range run.resources {
		for _, c := range r.caches {
			if err := c.verify(ctx); err != nil {
				return err
			}
		}
	}
	return cmp.Or(context.Cause(ctx), run.monitor.verify())
}
