// Command check_by_revision checks a report of etcd's robustness suite without searching for an
// order: it replays the members' log, and each response's revision says where in the log it belongs.
// Its last line is "accepted" or "rejected: REASON". Run it in tests/interop/etcd37:
//
//	go run ../../suites/conformance/check_by_revision.go REPORT_DIRECTORY
package main

import (
	"cmp"
	"fmt"
	"log"
	"math"
	"os"
	"reflect"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

// A call is an operation of a client. Its times are in nanoseconds.
type call struct {
	start, end int64
	request    model.EtcdRequest
	response   model.MaybeEtcdResponse
}

func (c call) String() string {
	text := model.NonDeterministicModel(nil).DescribeOperation(c.request, c.response)
	return fmt.Sprintf("%.200s (%.1f to %.1f ms)", text, float64(c.start)/1e6, float64(c.end)/1e6)
}

func (c call) hasRequest(request model.EtcdRequest) bool {
	return reflect.DeepEqual(request, c.request)
}

// A write is the log entry that made a revision. Its writer is nil until the call has been found.
type write struct {
	request       model.EtcdRequest
	before, after model.EtcdState
	writer        *call
}

// A history has the calls by start time, and the writes by revision.
type history struct {
	answered, unanswered []call
	logged               []model.EtcdRequest
	revisions            []int64 // of the store after each logged request
	writes               []write
}

func main() {
	directory := os.Args[1]
	clients, err := report.LoadClientReports(directory)
	if err != nil {
		log.Fatal(err)
	}
	logged, err := report.LoadClusterPersistedRequests(zap.NewNop(), directory)
	if err != nil {
		log.Fatal(err)
	}
	traffic, err := report.LoadTrafficDetail(directory)
	if err != nil {
		log.Fatal(err)
	}
	h := replay(clients, logged)
	checks := []func() error{
		h.checkResponses,
		h.findUnansweredWriters,
		h.checkRealTime,
		func() error { return checkWatches(clients, logged, traffic) },
	}
	for _, check := range checks {
		if err := check(); err != nil {
			fmt.Println("rejected:", err)
			return
		}
	}
	fmt.Println("accepted")
}

func replay(clients []report.ClientReport, logged []model.EtcdRequest) *history {
	h := &history{logged: logged}
	var operations []porcupine.Operation
	for _, client := range clients {
		operations = append(operations, client.KeyValue...)
	}
	slices.SortFunc(operations, func(a, b porcupine.Operation) int { return cmp.Compare(a.Call, b.Call) })
	for _, o := range operations {
		c := call{o.Call, o.Return, o.Input.(model.EtcdRequest), o.Output.(model.MaybeEtcdResponse)}
		if c.response.Error != "" {
			h.unanswered = append(h.unanswered, c)
		} else if c.response.ClientError == "" && c.request.Type != model.Defragment {
			h.answered = append(h.answered, c)
		}
	}
	for _, request := range logged {
		operations = append(operations, porcupine.Operation{Input: request})
	}
	state := model.DeterministicModel(model.ModelKeys(operations)).Init().(model.EtcdState)
	h.writes = []write{{}, {before: state, after: state}} // an empty store has revision 1
	for _, request := range logged {
		next, _ := state.Step(request)
		if next.Revision != state.Revision {
			h.writes = append(h.writes, write{request: request, before: state, after: next})
		}
		h.revisions, state = append(h.revisions, next.Revision), next
	}
	return h
}

// checkResponses compares each response with the state at its revision.
func (h *history) checkResponses() error {
	for i := range h.answered {
		c := &h.answered[i]
		revision := c.response.Revision
		if revision >= int64(len(h.writes)) {
			return fmt.Errorf("the log ends at revision %d, before %v", len(h.writes)-1, c)
		}
		switch {
		case c.request.Type == model.Compact: // its revision is not recorded
			if !slices.ContainsFunc(h.logged, c.hasRequest) {
				return fmt.Errorf("the log lacks %v", c)
			}
		case revision < 1:
			return fmt.Errorf("there is no revision in the response to %v", c)
		case c.request.Type != model.Range && c.request.Type != model.Txn:
			first, _ := slices.BinarySearch(h.revisions, revision)
			end, _ := slices.BinarySearch(h.revisions, revision+1)
			if !slices.ContainsFunc(h.logged[first:end], c.hasRequest) {
				return fmt.Errorf("the log lacks %v at its revision", c)
			}
			if w := &h.writes[revision]; w.writer == nil && c.hasRequest(w.request) {
				w.writer = c
			}
		case hasWritten(c):
			w := &h.writes[revision]
			if w.writer != nil {
				return fmt.Errorf("two writes have the same revision: %v and %v", w.writer, c)
			}
			if state, response := w.before.Step(c.request); !state.Equal(w.after) || !model.Match(response, c.response) {
				return fmt.Errorf("the log has another write at the revision of %v", c)
			}
			w.writer = c
		case !h.matchesState(c):
			return fmt.Errorf("the log has another state at the revision of %v", c)
		}
	}
	return nil
}

func hasWritten(c *call) bool {
	if c.request.Type != model.Txn {
		return false
	}
	branch := c.request.Txn.OperationsOnSuccess
	if c.response.Txn.Failure {
		branch = c.request.Txn.OperationsOnFailure
	}
	for i, operation := range branch {
		if operation.Type == model.PutOperation || c.response.Txn.Results[i].Deleted > 0 {
			return true
		}
	}
	return false
}

func (h *history) matchesState(c *call) bool {
	actual := c.response
	if c.request.Type == model.Range && c.request.Range.Revision != 0 {
		if c.request.Range.Revision > actual.Revision {
			return false
		}
		actual.Revision = c.request.Range.Revision
	}
	_, expected := h.writes[actual.Revision].after.Step(c.request)
	return model.Match(expected, actual)
}

// findUnansweredWriters gives each remaining revision the earliest failed call that explains it.
func (h *history) findUnansweredWriters() error {
	unused := slices.DeleteFunc(slices.Clone(h.unanswered), func(c call) bool { return c.request.IsRead() })
	for revision := 2; revision < len(h.writes); revision++ {
		w := &h.writes[revision]
		// A lease can also end because it expires.
		if w.writer != nil || w.request.Type == model.LeaseRevoke {
			continue
		}
		i := slices.IndexFunc(unused, func(c call) bool { return c.hasRequest(w.request) })
		if i < 0 { // the log does not keep every detail of a request
			i = slices.IndexFunc(unused, func(c call) bool {
				state, _ := w.before.Step(c.request)
				return state.Equal(w.after)
			})
		}
		if i < 0 {
			return fmt.Errorf("no client has requested the write at revision %d", revision)
		}
		writer := unused[i]
		w.writer, unused = &writer, slices.Delete(unused, i, i+1)
	}
	return nil
}

// checkRealTime checks that the order of the revisions respects the start and end of each call.
// Calls that saw a revision come after its write, and before the next write.
func (h *history) checkRealTime() error {
	readers := make([][]*call, len(h.writes))
	for i := range h.answered {
		if c := &h.answered[i]; c.response.Revision > 0 { // a compaction's revision is not recorded
			readers[c.response.Revision] = append(readers[c.response.Revision], c)
		}
	}
	latest := &call{start: math.MinInt64} // of the calls so far, the one that started last
	for revision, w := range h.writes {
		if w.writer != nil && w.writer.start > latest.start {
			latest = w.writer
		}
		next := latest
		for _, c := range readers[revision] {
			if c.end < latest.start {
				return fmt.Errorf("%v started after %v had ended, but precedes it in the log", latest, c)
			}
			if c.start > next.start {
				next = c
			}
		}
		latest = next
	}
	return nil
}

// checkWatches runs the suite's own checks of the watches, which it skips after a timeout. They only
// run after its search, so leave it nothing to search but the reads of the empty store.
func checkWatches(clients []report.ClientReport, logged []model.EtcdRequest, traffic report.TrafficDetail) error {
	for i := range clients {
		clients[i].KeyValue = slices.DeleteFunc(clients[i].KeyValue, func(o porcupine.Operation) bool {
			return o.Input.(model.EtcdRequest).Type != model.Range || o.Output.(model.MaybeEtcdResponse).Revision != 1
		})
	}
	config := validate.Config{ExpectRevisionUnique: traffic.ExpectUniqueRevision}
	return validate.ValidateAndReturnVisualize(zap.NewNop(), config, clients, logged, time.Minute).Error()
}
