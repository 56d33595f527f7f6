package main

import (
	"math"
	"sync"
	"time"
)

// bucketsPerE makes each bucket 1% wider than the previous one.
const bucketsPerE = 100

// histogram records durations of up to several hours. It is safe for concurrent use.
type histogram struct {
	mutex   sync.Mutex
	buckets [31 * bucketsPerE]float64
	total   float64
	longest time.Duration
}

func (h *histogram) add(duration time.Duration) { h.addWeighted(duration, 1) }

func (h *histogram) addWeighted(duration time.Duration, weight float64) {
	bucket := int(math.Log(float64(max(duration, 1))) * bucketsPerE)
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.buckets[min(bucket, len(h.buckets)-1)] += weight
	h.total += weight
	h.longest = max(h.longest, duration)
}

// percentileMs returns a percentile in milliseconds, which can be up to 1% too high.
func (h *histogram) percentileMs(percent float64) float64 {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	remaining := h.total * percent / 100
	for bucket, weight := range h.buckets {
		if remaining -= weight; remaining <= 0 {
			return min(math.Exp(float64(bucket+1)/bucketsPerE), float64(h.longest)) / 1e6
		}
	}
	return float64(h.longest) / 1e6
}

func (h *histogram) metrics() metrics {
	return metrics{
		"p50_ms": h.percentileMs(50),
		"p99_ms": h.percentileMs(99),
		"max_ms": h.percentileMs(100),
	}
}
