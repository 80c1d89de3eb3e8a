#!/bin/sh -e
exec nginx -e stderr -g 'daemon off;'
