// Command explain_history shows where a report of etcd's robustness suite stops being linearizable.
// The suite itself only says that it does. Run it in tests/interop/etcd37:
//
//	go run ../../suites/conformance/explain_history.go REPORT_DIRECTORY
package main

import (
	"cmp"
	"fmt"
	"log"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

const (
	searchTimeout   = 40 * time.Second
	shownOperations = 25
)

func main() {
	directory, logger := os.Args[1], zap.NewNop()
	clients, err := report.LoadClientReports(directory)
	if err != nil {
		log.Fatal(err)
	}
	logged, err := report.LoadClusterPersistedRequests(logger, directory)
	if err != nil {
		fmt.Println("Continuing without the members' logs:", err)
	}
	result := validate.ValidateAndReturnVisualize(logger, validate.Config{}, clients, logged, searchTimeout)
	if result.Linearization.Error() == nil {
		fmt.Println("No violation of linearizability was found. Other errors:", result.Error())
		return
	}
	fmt.Println(result.Error())
	var longest []porcupine.Operation
	for _, order := range slices.Concat(result.Linearization.Info.PartialLinearizationsOperations()...) {
		if len(order) > len(longest) {
			longest = order
		}
	}
	model, rest := result.Linearization.Model, findRemaining(clients, longest)
	printOperations("The longest valid order ends with:", model, longest[max(0, len(longest)-shownOperations):])
	printOperations("The next operations, which are not in it:", model, rest[:min(len(rest), shownOperations)])
}

// findRemaining returns the operations outside the order, by start time. It omits those that ended
// before the order's last one started. These have failed, and could fill the whole list.
func findRemaining(clients []report.ClientReport, order []porcupine.Operation) (rest []porcupine.Operation) {
	ordered, lastStart := map[int64]bool{}, int64(0)
	for _, operation := range order {
		ordered[operation.Call] = true
		lastStart = max(lastStart, operation.Call)
	}
	for _, client := range clients {
		for _, operation := range client.KeyValue {
			if !ordered[operation.Call] && operation.Return >= lastStart {
				rest = append(rest, operation)
			}
		}
	}
	slices.SortFunc(rest, func(a, b porcupine.Operation) int { return cmp.Compare(a.Call, b.Call) })
	return rest
}

func printOperations(title string, model porcupine.Model, operations []porcupine.Operation) {
	fmt.Printf("\n%s\n%6s %10s %10s\n", title, "client", "start (ms)", "end (ms)")
	for _, operation := range operations {
		end := fmt.Sprintf("%.1f", float64(operation.Return)/1e6)
		if operation.Return == math.MaxInt64 {
			end = "unknown"
		}
		text := model.DescribeOperation(operation.Input, operation.Output)
		fmt.Printf("%6d %10.1f %10s  %.170s\n", operation.ClientId, float64(operation.Call)/1e6, end, text)
	}
}
