// Command gocaves runs Couchbase's mock of a cluster, whose first node also answers on the address in the argument.
package main

import (
	"io"
	"log"
	"net"
	"os"
	"strings"

	"github.com/couchbaselabs/gocaves/mock/mockimpl"
)

// The mock listens on all interfaces and has a well-known password.
func requireOnlyLoopback() {
	interfaces, err := net.Interfaces()
	if err != nil {
		log.Fatal(err)
	}
	for _, each := range interfaces {
		if each.Flags&net.FlagUp != 0 && each.Flags&net.FlagLoopback == 0 {
			log.Fatalf("%s is up; this mock runs only in a network namespace that has only loopback", each.Name)
		}
	}
}

// The mock chooses its own ports. A client learns them through this first connection.
func relay(client net.Conn, address string) {
	defer client.Close()
	node, err := net.Dial("tcp", address)
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		defer node.Close()
		io.Copy(node, client)
	}()
	io.Copy(client, node)
}

func main() {
	requireOnlyLoopback()
	cluster, err := mockimpl.NewDefaultCluster()
	if err != nil {
		log.Fatal(err)
	}
	nodes := strings.TrimPrefix(cluster.ConnectionString(), "couchbase://")
	first, _, _ := strings.Cut(nodes, ",")
	listener, err := net.Listen("tcp", os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	for {
		client, err := listener.Accept()
		if err != nil {
			log.Fatal(err)
		}
		go relay(client, first)
	}
}
