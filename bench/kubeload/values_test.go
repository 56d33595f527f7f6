package main

import (
	"bytes"
	"compress/zlib"
	"math"
	"math/rand/v2"
	"testing"
)

func TestValuesCompressAsDocumented(t *testing.T) {
	const samples = 100
	for size, want := range map[int]float64{450: 1.35, 6000: 2.6, 10000: 2.8} {
		random := rand.New(rand.NewPCG(1, 1))
		var compressed bytes.Buffer
		writer := zlib.NewWriter(nil)
		for range samples {
			writer.Reset(&compressed)
			writer.Write(generateValue(random, size))
			writer.Close()
		}
		if got := float64(samples*size) / float64(compressed.Len()); math.Abs(got-want) > 0.1 {
			t.Errorf("%d bytes: the ratio is %.2f, want %.2f", size, got, want)
		}
	}
}
