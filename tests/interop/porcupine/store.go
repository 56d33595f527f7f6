// A sequential model of etcd's key-value API. Base changes on etcd's behavior, not on
// kvorum.testing.kv_model: a second opinion is worthless if it shares the first one's mistakes.

package main

import (
	"cmp"
	"maps"
	"slices"
)

type pair struct {
	Key, Value                  string
	Create, Mod, Version, Lease int64
}

type comparison struct {
	Key, End, Target, Relation, Value string
	Number                            int64
}

type request struct {
	Kind, Key, End, Value  string
	Lease, Limit, Revision int64
	Prev, Serializable     bool
	Compares               []comparison
	Success, Failure       []request
}

type response struct {
	Kind      string
	Revision  int64
	Pairs     []pair // read, overwritten or deleted
	Count     int
	Succeeded bool
	Results   []response
}

func (r response) equals(other response) bool {
	return r.Kind == other.Kind && r.Revision == other.Revision && r.Count == other.Count &&
		r.Succeeded == other.Succeeded && slices.Equal(r.Pairs, other.Pairs) &&
		slices.EqualFunc(r.Results, other.Results, response.equals)
}

func (r response) provesWrite() bool {
	return r.Kind == "Put" || r.Kind == "Delete" && r.Count > 0 ||
		slices.ContainsFunc(r.Results, response.provesWrite)
}

type store struct {
	revision int64
	pairs    map[string]pair
}

func (s store) findPairs(start, end string) (found []pair) {
	for key, p := range s.pairs {
		if end == "" && key == start || key >= start && (end == "\x00" || key < end) {
			found = append(found, p)
		}
	}
	slices.SortFunc(found, func(a, b pair) int { return cmp.Compare(a.Key, b.Key) })
	return found
}

func (s store) violates(c comparison) bool {
	found := s.findPairs(c.Key, c.End)
	if len(found) == 0 {
		// The numbers of a missing key are 0, but it has no value to compare.
		return c.Target == "value" || c.rejects(pair{})
	}
	return slices.ContainsFunc(found, c.rejects)
}

func (c comparison) rejects(p pair) bool {
	sign := map[string]int{
		"value":   cmp.Compare(p.Value, c.Value),
		"create":  cmp.Compare(p.Create, c.Number),
		"mod":     cmp.Compare(p.Mod, c.Number),
		"version": cmp.Compare(p.Version, c.Number),
		"lease":   cmp.Compare(p.Lease, c.Number),
	}[c.Target]
	return !map[string]bool{"=": sign == 0, "!=": sign != 0, "<": sign < 0, ">": sign > 0}[c.Relation]
}

// An execution runs one request. All of its writes share one revision.
type execution struct {
	before, after store
	changed       map[string]bool
}

func (e *execution) run(r request) (result response) {
	switch r.Kind {
	case "Get":
		result = e.readRange(r)
	case "Put":
		result = e.putKey(r)
	case "Delete":
		result = e.deleteRange(r)
	case "Txn":
		result = e.runTxn(r)
	case "Revoke":
		e.revokeLease(r.Lease)
	default:
		panic("unknown request: " + r.Kind)
	}
	result.Kind, result.Revision = r.Kind, e.after.revision
	return result
}

// prepareWrite copies the store before the first write, because Porcupine keeps the old state.
func (e *execution) prepareWrite(key string) {
	if e.changed == nil {
		e.changed = map[string]bool{}
		e.after = store{e.before.revision + 1, maps.Clone(e.before.pairs)}
	}
	e.changed[key] = true
}

func (e *execution) readRange(r request) response {
	found := e.after.findPairs(r.Key, r.End)
	if r.Limit > 0 && int(r.Limit) < len(found) {
		return response{Pairs: found[:r.Limit], Count: len(found)}
	}
	return response{Pairs: found, Count: len(found)}
}

func (e *execution) putKey(r request) (result response) {
	e.prepareWrite(r.Key)
	old, exists := e.after.pairs[r.Key]
	create := cmp.Or(old.Create, e.after.revision)
	e.after.pairs[r.Key] = pair{r.Key, r.Value, create, e.after.revision, old.Version + 1, r.Lease}
	if exists && r.Prev {
		result.Pairs = []pair{old}
	}
	return result
}

func (e *execution) deleteRange(r request) response {
	found := e.after.findPairs(r.Key, r.End)
	for _, p := range found {
		e.prepareWrite(p.Key)
		delete(e.after.pairs, p.Key)
	}
	if r.Prev {
		return response{Pairs: found, Count: len(found)}
	}
	return response{Count: len(found)}
}

func (e *execution) revokeLease(lease int64) {
	for key, p := range e.before.pairs {
		if p.Lease == lease {
			e.deleteRange(request{Key: key})
		}
	}
}

func (e *execution) runTxn(r request) (result response) {
	// Even nested conditions see the store as it was before the outermost transaction.
	result.Succeeded = !slices.ContainsFunc(r.Compares, e.before.violates)
	branch := r.Failure
	if result.Succeeded {
		branch = r.Success
	}
	for _, inner := range branch {
		reply := e.run(inner)
		if inner.Kind == "Txn" {
			reply.Revision = 0 // etcd leaves the header of a nested transaction empty
		}
		result.Results = append(result.Results, reply)
	}
	return result
}
