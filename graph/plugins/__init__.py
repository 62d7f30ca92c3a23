"""How the graph treats translator classes that it does not know.

class_checks  mistakes in a class, found when it is defined; which classes are plugins
draining      keeps the requests in a wrapper from outliving the locks of a mirror
reply_checks  mistakes in the replies of a plugin's fops
"""
