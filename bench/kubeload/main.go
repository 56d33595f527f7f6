// Kubeload sends the requests of kube-apiserver to etcd or Kvorum through etcd's Go client, checks
// the responses and watch events, and prints its measurements as JSON. ../go_workloads.py and
// ../kubernetes_profiles.py explain the method.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime"
	"runtime/debug"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

const usage = `Usage: kubeload COMMAND [FLAGS]

  fill     create objects until there are -keys of them
  create   create -total objects
  update   fill, then update -total times, with one watcher per connection
  list     fill, then read all objects -total times on each connection, in pages
  stream   like list, but with RangeStream
  everyday like update, but at random times within -duration, and with a get after each
  profile  imitate the control plane that -spec describes, and decide whether the server keeps up

`

// metrics maps the names in ../round_metrics.py to their values.
type metrics map[string]float64

// result is the last line of the output.
type result struct {
	Operations int     `json:"operations"`
	Metrics    metrics `json:"metrics"`
	Failure    string  `json:"failure,omitempty"` // why a profile did not pass
}

type options struct {
	endpoints  []string
	pause      bool
	keys       int
	valueBytes int
	total      int
	duration   time.Duration
	spec       string
}

var commands = map[string]func(context.Context, options) (result, error){
	"fill":     runFill,
	"create":   runCreate,
	"update":   runUpdate,
	"list":     runList,
	"stream":   runStream,
	"everyday": runEveryday,
	"profile":  runProfile,
}

// tlsConfig applies to all connections. It is nil without TLS.
var tlsConfig *tls.Config

// ballast makes garbage collections rare while the heap is small, which leaves more CPU time for
// the servers. It is never touched, so it uses no physical memory.
var ballast = make([]byte, 64<<20)

func main() {
	log.SetFlags(0)
	debug.SetGCPercent(200)
	command, opts := parseArguments()
	outcome, err := commands[command](context.Background(), opts)
	if err != nil {
		log.Fatal(err)
	}
	printJSON(outcome)
	runtime.KeepAlive(ballast)
}

func parseArguments() (command string, opts options) {
	endpoints := flag.String("endpoints", "127.0.0.1:2379", "client addresses, separated by commas")
	flag.BoolVar(&opts.pause, "pause", false, "wait for a line of input between setup and measurement")
	flag.IntVar(&opts.keys, "keys", 50000, "number of objects")
	flag.IntVar(&opts.valueBytes, "value-bytes", 450, "size of an object")
	flag.IntVar(&opts.total, "total", 1, "number of writes, or of lists per connection")
	flag.StringVar(&opts.spec, "spec", "", "the profile as JSON; see profileSpec")
	flag.DurationVar(&opts.duration, "duration", 10*time.Second, "duration of the everyday command")
	var files transport.TLSInfo
	flag.StringVar(&files.TrustedCAFile, "cacert", "", "use TLS, and trust this certificate authority")
	flag.StringVar(&files.CertFile, "cert", "", "the client's certificate")
	flag.StringVar(&files.KeyFile, "key", "", "the client's private key")
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		fmt.Fprint(os.Stderr, usage)
		flag.PrintDefaults()
		os.Exit(2)
	}
	flag.CommandLine.Parse(os.Args[2:]) // exits on errors
	opts.endpoints = strings.Split(*endpoints, ",")
	if files.TrustedCAFile != "" || !files.Empty() {
		var err error
		if tlsConfig, err = files.ClientConfig(); err != nil {
			log.Fatal(err)
		}
	}
	return os.Args[1], opts
}

// finishSetup lets the caller read the server's CPU time, or attach a profiler, if -pause is set.
func (opts options) finishSetup() {
	if !opts.pause {
		return
	}
	printJSON(map[string]bool{"ready": true})
	if !bufio.NewScanner(os.Stdin).Scan() {
		log.Fatal("the input was closed before the measurement")
	}
}

func printJSON(message any) {
	if err := json.NewEncoder(os.Stdout).Encode(message); err != nil {
		log.Fatal(err)
	}
}
