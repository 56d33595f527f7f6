package main

import (
	"encoding/binary"
	"math/rand/v2"
	"time"
)

const (
	// poolBytes is much more than a batch of writes, so a batch rarely contains a value twice.
	poolBytes = 16 << 20
	alphabet  = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-/"
)

var processStart = time.Now()

// now returns the time since the start of the process. All timestamps use this monotonic clock.
func now() time.Duration { return time.Since(processStart) }

// valuePool holds values of one size, which are generated before the measurement.
type valuePool [][]byte

func newValuePool(valueBytes int) valuePool {
	random := rand.New(rand.NewPCG(1, uint64(valueBytes)))
	pool := make(valuePool, poolBytes/valueBytes+1)
	for i := range pool {
		pool[i] = generateValue(random, valueBytes)
	}
	return pool
}

// generateValue imitates how a protobuf-encoded object compresses. It consists of short text
// fields, and later fields are more likely to repeat earlier ones, as managedFields and container
// statuses do. The constants are tuned to the ratios in values_test.go.
func generateValue(random *rand.Rand, size int) []byte {
	value := make([]byte, 0, size+32)
	var fields [][]byte
	for len(value) < size {
		start := len(value)
		if random.Float64() < 0.765*float64(start)/float64(start+400) {
			value = append(value, fields[random.IntN(len(fields))]...)
			continue
		}
		length := 6 + random.IntN(24)
		value = append(value, byte(random.IntN(16)<<3|2), byte(length))
		for range length {
			value = append(value, alphabet[random.IntN(len(alphabet))])
		}
		fields = append(fields, value[start:])
	}
	return value[:size]
}

// next copies a value into buffer, and stamps it with the current time for the watchers.
func (pool valuePool) next(buffer []byte) []byte {
	value := append(buffer[:0], pool[rand.IntN(len(pool))]...)
	binary.BigEndian.PutUint64(value, uint64(now()))
	return value
}

// sentAt returns the timestamp of a value that this process wrote.
func sentAt(value []byte) time.Duration { return time.Duration(binary.BigEndian.Uint64(value)) }
