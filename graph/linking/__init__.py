"""What `link` needs to turn a spec into nodes, and the way back to text.

registry      type names and entry points
placement     which orders of nodes cannot work
secret_files  keys and credentials that nodes read from files
redaction     hiding the values of secret options
render        trees and diagrams of a graph
"""
