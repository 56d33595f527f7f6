// This file is compiled together with etcd's robustness suite: see suites.py.
package robustness

import (
	"math/rand"
	"slices"
	"testing"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/scenarios"
	"go.uber.org/zap/zaptest"
)

// TestStalls runs the exploratory scenarios with only the failpoints that sleep. They make requests
// time out while they are in the log, but the suite itself picks them in only one run of nine.
func TestStalls(t *testing.T) {
	testRunner.BeforeTest(t)
	for _, scenario := range scenarios.Exploratory(t) {
		logStalls := []failpoint.Failpoint{failpoint.RaftBeforeSaveSleep, failpoint.RaftAfterSaveSleep}
		choices := append(slices.Repeat(logStalls, 3), failpoint.SleepBeforeSendWatchResponse)
		if scenario.Cluster.ClusterSize > 1 {
			choices = append(choices, failpoint.BeforeApplyOneConfChangeSleep)
		}
		scenario.Failpoint = choices[rand.Intn(len(choices))]
		t.Run(scenario.Name+"/"+scenario.Failpoint.Name(), func(t *testing.T) { runStall(t, scenario) })
	}
}

func runStall(t *testing.T, scenario scenarios.TestScenario) {
	scenario.Cluster.Logger = zaptest.NewLogger(t)
	cluster, err := e2e.NewEtcdProcessCluster(t.Context(), t, e2e.WithConfig(&scenario.Cluster))
	if err != nil {
		t.Fatal(err)
	}
	defer forcestopCluster(cluster)
	testRobustness(t.Context(), t, scenario.Cluster.Logger, scenario, cluster)
}
