// Command porcupine reads a history as JSON from stdin, and prints whether it is linearizable:
// "Ok" or "Illegal". If it cannot decide, it exits with an error. See harness/porcupine.py.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime"
	"time"

	"github.com/anishathalye/porcupine"
)

const memoryPollInterval = 20 * time.Millisecond

type history struct {
	Revision   int64 // of the initial state
	Pairs      []pair
	Operations []operation
	Events     []event            // seen by watches
	Changed    map[int64][]string // all changed keys, sorted, for some revisions
	Hint       []int              // unless nil, the only unanswered operations to try, in order
}

type event struct {
	pair
	Kind string // "put" or "delete"
}

type operation struct {
	Request    request
	Result     *response // nil if unanswered
	Start, End int64     // at least 1
}

func main() {
	log.SetFlags(0)
	maxHeapBytes := flag.Uint64("max-heap-bytes", 1<<30, "give up if the heap grows beyond this")
	flag.Parse()
	go limitHeap(*maxHeapBytes)

	var input history
	decoder := json.NewDecoder(os.Stdin)
	decoder.DisallowUnknownFields() // an option that the model lacks must not be ignored
	if err := decoder.Decode(&input); err != nil {
		log.Fatal(err)
	}
	plan := newPlan(input)
	fmt.Println(porcupine.CheckOperationsTimeout(plan.buildModel(), plan.listOperations(), 0))
}

// limitHeap is needed because Porcupine remembers every state that it visits.
func limitHeap(maxBytes uint64) {
	var stats runtime.MemStats
	for {
		if runtime.ReadMemStats(&stats); stats.HeapAlloc > maxBytes {
			log.Fatalf("the search needs more than %d bytes of memory", maxBytes)
		}
		time.Sleep(memoryPollInterval)
	}
}
