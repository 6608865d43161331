apiVersion: v2
name: crdtmem
description: The nodes of one region of a crdtmem cluster
type: application
version: 0.9.0
appVersion: "0.9.0"
