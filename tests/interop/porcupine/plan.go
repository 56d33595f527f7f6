// Presents a history to Porcupine in a way that keeps the search small.
//
// Three rules prune the search. They only forbid steps, so they cannot make an invalid history
// pass: Porcupine still checks real-time order, and the model still checks every response. Nor
// can they make a valid history fail:
//
//  1. Answered operations are taken in the order of their revisions, as in any valid order. Reads
//     of one revision commute, so they are taken by start time, which never contradicts real time.
//  2. An unanswered operation is only taken if it writes. Otherwise, it might as well happen after
//     the end of the history, where anything is allowed.
//  3. No write may go beyond the revision that the next answered operation needs.
//
// A hint also only forbids steps, but a wrong one makes a valid history fail.

package main

import (
	"cmp"
	"log"
	"maps"
	"math"
	"slices"

	"github.com/anishathalye/porcupine"
)

const endOfHistory = math.MaxInt64 - 1

type step struct {
	operation
	revision     int64 // of the store before the step
	revisionOnly bool  // there is no request to run
	ordered      bool  // by rule 1
	hintPosition int   // from 1; 0 if the step is not in the hint
}

type plan struct {
	history
	ordered, unordered []*step
	eventsByRevision   map[int64][]event
	lastRevision       int64
	contradictory      bool // no order can explain the history
}

type state struct {
	store
	orderedTaken, unansweredTaken int
}

func newPlan(h history) *plan {
	p := &plan{history: h, eventsByRevision: map[int64][]event{}, lastRevision: h.Revision}
	for _, event := range h.Events {
		p.eventsByRevision[event.Mod] = append(p.eventsByRevision[event.Mod], event)
		p.lastRevision = max(p.lastRevision, event.Mod)
	}
	for index, op := range h.Operations {
		if op.Result == nil {
			p.addUnanswered(op, slices.Index(h.Hint, index)+1)
		} else {
			p.addAnswered(op)
		}
	}
	// Every revision that was seen must be explained, even if only a watch saw it.
	p.addRevisionCheck(p.lastRevision, endOfHistory, endOfHistory)
	slices.SortStableFunc(p.ordered, compareSteps)
	return p
}

func compareSteps(a, b *step) int {
	return cmp.Or(
		cmp.Compare(a.revision, b.revision),
		cmp.Compare(a.Result.Revision, b.Result.Revision), // reads precede the next write
		cmp.Compare(a.Start, b.Start),
	)
}

func (p *plan) addUnanswered(op operation, hintPosition int) {
	if p.Hint == nil || hintPosition > 0 {
		op.End = endOfHistory + 1 // it can take effect after its client has given up
		p.unordered = append(p.unordered, &step{operation: op, hintPosition: hintPosition})
	}
}

func (p *plan) addAnswered(op operation) {
	revision := op.Result.Revision
	p.lastRevision = max(p.lastRevision, revision, op.Request.Revision)
	switch {
	case revision == 0:
		log.Fatalf("the response to %+v has no revision", op.Request)
	case op.Request.Kind == "Revoke": // its response does not show whether it wrote
		p.unordered = append(p.unordered, &step{operation: op})
	case op.Request.Serializable || op.Request.Revision > 0:
		p.addReadOfPast(op)
	case op.Result.provesWrite():
		p.addOrdered(step{operation: op, revision: revision - 1})
	default:
		p.addOrdered(step{operation: op, revision: revision})
	}
}

// addReadOfPast adds a read whose data can be from any time before its end.
func (p *plan) addReadOfPast(op operation) {
	if op.Request.Revision > op.Result.Revision {
		p.contradictory = true // a member must refuse to read a revision that it has not reached
	}
	if !op.Request.Serializable {
		p.addRevisionCheck(op.Result.Revision, op.Start, op.End) // the header must be current
	} else if op.Request.Revision > 0 && op.Result.Revision >= p.Revision {
		p.addRevisionCheck(op.Result.Revision, 0, op.End) // it may be stale, but must have existed
	}
	result := *op.Result
	result.Revision = cmp.Or(op.Request.Revision, result.Revision)
	if result.Revision >= p.Revision { // nothing is known about earlier states
		op.Start, op.Result = 0, &result
		p.addOrdered(step{operation: op, revision: result.Revision})
	}
}

func (p *plan) addRevisionCheck(revision, start, end int64) {
	op := operation{Result: &response{Revision: revision}, Start: start, End: end}
	p.addOrdered(step{operation: op, revision: revision, revisionOnly: true})
}

func (p *plan) addOrdered(s step) {
	s.ordered = true
	p.ordered = append(p.ordered, &s)
}

func (p *plan) listOperations() (operations []porcupine.Operation) {
	for _, s := range slices.Concat(p.ordered, p.unordered) {
		operations = append(operations, porcupine.Operation{Input: s, Call: s.Start, Return: s.End})
	}
	return operations
}

func (p *plan) buildModel() porcupine.Model {
	initial := store{p.Revision, map[string]pair{}}
	for _, kv := range p.Pairs {
		initial.pairs[kv.Key] = kv
	}
	hopeless := p.contradictory || slices.ContainsFunc(p.eventsByRevision[p.Revision], initial.contradicts)
	return porcupine.Model{
		Init: func() any { return &state{store: initial} },
		Step: func(current, input, _ any) (bool, any) {
			if hopeless {
				return false, nil
			}
			return p.tryStep(current.(*state), input.(*step))
		},
		Equal: func(a, b any) bool { return a.(*state).equals(b.(*state)) },
	}
}

func (s *state) equals(other *state) bool {
	return s.orderedTaken == other.orderedTaken && s.unansweredTaken == other.unansweredTaken &&
		s.revision == other.revision && maps.Equal(s.pairs, other.pairs)
}

func (p *plan) tryStep(current *state, s *step) (bool, *state) {
	if current.orderedTaken == len(p.ordered) {
		return s.Result == nil, current
	}
	if !p.isWorthTrying(current, s) {
		return false, nil
	}
	e := execution{before: current.store, after: current.store}
	if !s.revisionOnly && !(e.explains(s) && p.matchesEvents(&e)) {
		return false, nil
	}
	next := &state{e.after, current.orderedTaken, current.unansweredTaken}
	if s.ordered {
		next.orderedTaken++
	} else if s.Result == nil {
		next.unansweredTaken++
	}
	return s.ordered || next.revision <= p.ordered[next.orderedTaken].revision, next
}

func (p *plan) isWorthTrying(current *state, s *step) bool {
	due := p.ordered[current.orderedTaken]
	if s.Result == nil {
		return current.revision < due.revision &&
			(p.Hint == nil || s.hintPosition == current.unansweredTaken+1)
	}
	return !s.ordered || s == due && s.revision == current.revision
}

// explains runs the step's request, and reports whether the outcome is the required one.
func (e *execution) explains(s *step) bool {
	result := e.run(s.Request)
	if s.Result == nil {
		return e.changed != nil
	}
	return result.equals(*s.Result)
}

func (s store) contradicts(e event) bool {
	current, exists := s.pairs[e.Key]
	if e.Kind == "delete" {
		return exists
	}
	return current != e.pair
}

func (p *plan) matchesEvents(e *execution) bool {
	if e.changed == nil {
		return true
	}
	for _, event := range p.eventsByRevision[e.after.revision] {
		if !e.changed[event.Key] || e.after.contradicts(event) {
			return false
		}
	}
	keys, known := p.Changed[e.after.revision]
	return !known || slices.Equal(keys, slices.Sorted(maps.Keys(e.changed)))
}
